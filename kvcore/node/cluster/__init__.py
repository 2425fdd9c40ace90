"""The cluster view. Each process saves reports in the shared servers (`reporter`), and any node adds them up (`view`).

It may import `tiers` and `metrics`.
"""
