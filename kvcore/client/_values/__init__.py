"""Checking, encoding and comparing the values of an application.

`arguments` encodes what a caller passes, and `decoding` turns stored JSON into a caller's type. `state` tells whether a
value has survived that trip. `members` changes a stored JSON object without touching its other members.
`stored_names` keeps the names of classes in stored data.
"""
