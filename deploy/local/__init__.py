"""Runs the production topology as local processes in a temporary folder: `python -m deploy.local`."""
