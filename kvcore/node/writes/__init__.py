"""Unconditional writes. `path` gives them versions, and sends them through `queued` or `direct`.

It may import `tiers`, `metrics`, `cache` and `reads`.
"""
