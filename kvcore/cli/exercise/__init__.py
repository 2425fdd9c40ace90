"""The self-test `kvctl doctor --exercise`. `steps` has its requests, and `runner` reports on them and cleans up."""
