"""Checks of keys, values and JSON. They do no I/O, so the server and the importer share them."""
