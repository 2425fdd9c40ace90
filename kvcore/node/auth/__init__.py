"""Who may use a node, and how much. Nothing here depends on HTTP.

* `authentication` chooses how a node checks tokens, and `tokens` checks kvcore's own tokens.
* `token_admin` has the rules for changing the stored tokens, `token_store` the I/O, and `token_row` the format.
* `open_access` notices that a node without tokens serves a store that has got some.
* `usage` limits and counts the requests of each token, with `rate_limit`.
"""
