"""How to reach a node.

`endpoint` has the URL, the token and the proxy, and `certificates` the TLS context. `failures` remembers which
connections and addresses have just failed. `with_urllib3` is imported only for TLS and for rare compressions.
"""
