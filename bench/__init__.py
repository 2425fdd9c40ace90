"""The benchmark. docs/reference/benchmark.md describes how to run it and what it measures."""
