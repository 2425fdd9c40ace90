"""Authentication: `authentication` chooses how a node checks requests, and `tokens` has kvcore's own tokens."""
