"""What `kvctl undo` and `kvctl dead-letters replay` do with keys that a later deletion has covered."""

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client
from tests.support.kvctl import kvctl
from tests.support.poison_node import PoisonNode


def test_an_undo_leaves_out_keys_that_were_deleted_for_good(embedded: NodeProcess, key: str) -> None:
    """It names them, and restores the others."""
    url = ("--url", embedded.url)
    with Client(embedded.url) as client:
        for name in ("1/a", "2/a"):
            client.put(f"{key}/{name}", 1)
        client.delete_prefix(f"{key}/")
        client.delete_prefix(f"{key}/1/", undo=False)

        result = kvctl("undo", "--last", "--yes", *url)
        assert result.stdout.endswith(
            "/1/a: a later deletion by prefix has removed it for good\nrestored 1, skipped 1\n"
        )
        assert client.get(f"{key}/1/a") is None


def test_the_last_deletion_can_be_undone_after_it_was_sent_twice(embedded: NodeProcess, key: str) -> None:
    """The repeat has found no keys and is not listed, so `--last` undoes it too."""
    with Client(embedded.url) as client:
        client.put(f"{key}/a", 1)
        for _ in range(3):
            client.delete_prefix(f"{key}/")

        assert kvctl("undo", "--last", "--yes", "--url", embedded.url).stdout == "restored 1, skipped 0\n"
        assert client.get(f"{key}/a") is not None


def test_a_replay_brings_back_a_deleted_key_only_with_force(queue_node: PoisonNode, key: str) -> None:
    """Without it, the command names the key and exits with 4."""
    url = ("--url", queue_node.url)
    queue_node.dead_letter(f"{key}/a", 1, "the value breaks a rule")
    with Client(queue_node.url) as client:
        client.delete_prefix(f"{key}/")
        result = kvctl("dead-letters", "replay", "--all", *url)
        assert (result.exit_code, result.stderr.count("--force")) == (4, 1)
        assert result.stdout.endswith("/a: the key was deleted since; --force stores it\nreplayed 0, skipped 1\n")
        assert client.get(f"{key}/a", from_store=True) is None

        assert kvctl("dead-letters", "replay", "--all", "--force", *url).stdout.endswith("\nreplayed 1\n")
        assert client.get(f"{key}/a", from_store=True) is not None


def test_force_is_not_advised_where_it_cannot_store(queue_node: PoisonNode, key: str) -> None:
    """The store has a newer delete of this very key. The letter outlasts --force, until it is discarded."""
    url = ("--url", queue_node.url)
    queue_node.dead_letter(key, 1, "the value breaks a rule")
    with Client(queue_node.url) as client:
        client.delete(key, ack="stored")
        (letter,) = (letter for letter in client.admin.dead_letters() if letter.key == key)
        for options in ((), ("--force",)):
            result = kvctl("dead-letters", "replay", letter.id, *options, *url)
            assert result.exit_code == 4
            assert "--force" not in result.stdout + result.stderr
        assert client.admin.discard([letter.id]) == 1
