"""The benchmark. docs/performance.md describes how to run it and what it measures."""
