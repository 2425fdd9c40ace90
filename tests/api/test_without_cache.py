"""The statistics of the cache on a node that has none."""

from deploy.servers.nodes import running_node
from kvcore.client import Client
from tests.support.kvctl import kvctl


def test_the_statistics_say_that_there_is_no_cache() -> None:
    """A program that shows them need not know how the node is set up."""
    settings = {"profile": "memory", "cache.backend": "none", "queue.backend": "none", "worker.in_node": "false"}
    with running_node(settings) as node, Client(node.url) as client:
        stats = client.cache_stats()
        assert (stats.has_cache, stats.keys_count) == (False, 0)

        result = kvctl("cache", "stats", "--url", node.url)
        assert (result.exit_code, result.stdout) == (0, "this node has no cache: it reads straight from the store\n")
