"""Tokens: kvcore's own, and the choice of how a node authenticates requests."""
