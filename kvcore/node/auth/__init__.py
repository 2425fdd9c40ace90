"""Who may use a node, and how much. Nothing here depends on HTTP.

* `authentication` chooses how a node checks tokens, and `tokens` checks kvcore's own tokens.
* `token_admin` has the rules for changing the stored tokens, `token_store` the I/O, and `token_row` the format.
* `usage` limits and counts the requests of each token, with `rate_limit`.
"""
