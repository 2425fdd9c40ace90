"""The change feed, from the store's change log to the page that a client gets.

* `log` reads the log by cursors.
* `pages` adds the entries, with the help of `draft`, and says what a page promises.
* `feed` polls for all waiting `watchers` of the node, and hands each its part of a page.
* `watch` is one request. It encodes its pages as `blocks`, shares `listings` with other requests, and notices
  `starvation`.
"""
