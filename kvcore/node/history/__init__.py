"""The versions of keys, and deletions that can be undone. Both are *rows*: entries of the store under reserved keys.

`rows` has their names and formats, and `commits` reads and writes them. `versions` and `deletions` serve requests, and
`cleanup` erases rows and keeps their size within the limit.
"""
