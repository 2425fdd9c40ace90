"""One call, without I/O: its retries, its limits and its response.

Start at `Steps` in `retry`, because all operations are made of steps. `outages` limits how long steps wait.
`responses` and `pages` parse what a node sends. `batch_operations` has `Put`, `Get` and the like, with their results,
and `transaction_types` tells type checkers which result belongs to which operation.
"""
