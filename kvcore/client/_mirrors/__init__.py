"""Live copies of a prefix: `client.mirror`.

`copy` applies the pages of the change feed, `items` is what readers see of it, and `follower` decides when to ask for
which page. None of them does I/O: `mirror` has the reads, and the threads and tasks in the background.
"""
