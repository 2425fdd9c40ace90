"""Moving many keys: to a file and back, from etcd, Consul and Redis, and to other names.

Keys are streamed, so their number does not matter. Every key that fails is reported with the reason.
"""
