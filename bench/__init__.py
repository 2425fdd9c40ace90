"""The benchmark. docs/understand/performance.md describes how to run it and what it measures."""
