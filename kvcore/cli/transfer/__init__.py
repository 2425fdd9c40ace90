"""Export and import: all keys as lines of a file, and back; also from what etcd and Consul export.

Files are streamed, so their size does not matter. Every entry that cannot be imported is kept with the reason.
"""
