"""Selects the short suite, unless pytest runs with `--slow`. A slow test also runs if the user names it."""

import re
from collections import defaultdict
from typing import Final

import pytest

_MAX_UNSAMPLED_CASES: Final = 10
_SAMPLE_STEP: Final = 7  # a prime, so that a sample varies all parameters of a product

_SLOW_CONFORMANCE_TESTS: Final = {
    # The memory store and kvcore's own tokens run these in the short suite.
    "test_lists_as_a_dictionary_would_after_any_history",
    "test_agrees_with_the_pure_function_on_any_history",
    "test_a_token_that_is_almost_right_is_refused",
    "test_takes_a_value_of_the_limit[apply]",
    "test_takes_a_value_of_the_limit[transact]",
    "test_lists_each_stable_key_once[apply]",
    "test_the_log_has_no_gap_while_writes_race[apply]",
    "test_the_log_has_no_gap_while_writes_race[transact]",
    # These are about reading, so one way to write is enough.
    "test_a_get_sees_what_was_written_before_it[transact]",
    "test_lists_each_stable_key_once[transact]",
    "test_lists_what_was_written_before_it[transact]",
    "test_reads_many_large_values[transact]",
    "test_lists_an_entry_until_it_expires[transact]",
    "test_a_purge_frees_a_value_once_it_expires[transact]",
    # The memory backends run these in the short suite, and the other backends run a close variant.
    "test_transactions_on_different_keys_save_one_result",
    "test_delivers_a_message_as_often_as_it_was_published",
    "test_many_publish_at_once",
    "test_consumers_compete",
    "test_settled_messages_are_not_redelivered[superseded]",
    "test_settled_messages_are_not_redelivered[rejected]",
    "test_unacked_messages_are_redelivered_when_the_consumer_fails",
    "test_a_waiting_consumer_gets_requeued_messages",
    "test_a_probe_waits_until_it_is_settled[different]",
    "test_stays_usable_when_publishers_are_cancelled",
    "test_dead_letters_rejected_mutations_if_declared",
    "test_lists_a_rejected_probe_before_it_returns_if_declared",
}
"""Left out of a sampled suite. They are in kvcore.testing, which cannot use this repository's markers."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--slow`."""
    parser.addoption("--slow", action="store_true", help="also run the slow tests, and all cases of sampled tests")


@pytest.hookimpl(tryfirst=True)  # before -k and -m, so that they do not change the samples
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the slow tests."""
    _mark_unsampled_cases(items)
    for item in items:
        if "open_relayed" in getattr(item, "fixturenames", ()):  # the conformance tests of lost connections
            item.add_marker(pytest.mark.slow)
    if config.getoption("--slow"):
        return

    named_files = {(config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args}
    named_words = set(re.findall(r"[^\s()]+", config.option.keyword.lower())) - {"and", "or", "not"}

    def is_left_out(item: pytest.Item) -> bool:
        if not item.get_closest_marker("slow"):
            return False
        is_named = item.path.resolve() in named_files or any(word in item.nodeid.lower() for word in named_words)
        return not is_named

    left_out = set(filter(is_left_out, items))
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def _mark_unsampled_cases(items: list[pytest.Item]) -> None:
    cases_by_test: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            cases_by_test[item.nodeid.partition("[")[0]].append(item)
    for cases in cases_by_test.values():
        for index, case in enumerate(cases):
            if case.name in _SLOW_CONFORMANCE_TESTS or (len(cases) > _MAX_UNSAMPLED_CASES and index % _SAMPLE_STEP):
                case.add_marker(pytest.mark.slow)
