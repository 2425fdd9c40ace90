"""Runs the production topology as processes on this machine, without containers. See docs/deploy/local.md."""
