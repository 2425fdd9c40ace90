"""The guarantees: a checker of histories, and four ways to test them."""
