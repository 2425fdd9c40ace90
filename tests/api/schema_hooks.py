"""Rules of the API that OpenAPI cannot express. The process of schemathesis loads this module, see test_schema.py.

Requests that break these rules are valid by the schema, and are refused all the same.
"""

import re
from typing import Any

import schemathesis
from schemathesis.core.failures import Failure, ServerError
from schemathesis.openapi.checks import RejectedPositiveData

EXPECTED_REJECTIONS = {
    # These depend on what a key holds, not on the request.
    406: ("the value has the media type",),
    412: ("the condition does not hold",),
    416: ("the value has",),
    # This depends on the requests before it.
    422: ("this Idempotency-Key belongs to another request",),
    400: (
        # Versions and cursors that were made up.
        "min_version",
        "after must be now, beginning, or a cursor",
        "the cursor does not belong to this prefix",
        # Parameters that exclude or need each other.
        "a write can have either If-Match or If-None-Match",
        "Idempotency-Key needs a condition",
        "in the body: an operation can have either if_match or if_none_match",
        "in the body: an idempotency_key needs a condition",
        "patches and transactions are always stored",
        'Idempotency-Key needs "atomic"',
        "in the body: a transaction has one idempotency key",
        "in the body: a check needs",
        "in the body: there must be either value or value_base64",
        "there must be either key or prefix",
        "a patch needs",
        "a patch can have either",
        "in the body: a patch needs",
        "in the body: a patch can have either",
        "minimum needs increment",
        "maximum needs increment",
        "the minimum",
        "in the body: minimum needs increment",
        "in the body: maximum needs increment",
        "in the body: the minimum",
        "a put can have either ttl or expires_at",
        # JSON Schema has no bounds for times.
        "expires_at is before the year 2000",
        "the entry expires more than",
        # In other batches, an invalid key fails alone.
        "a key must have at least 1 byte",
        # JSON Schema compares only whole members of a list, and accepts 60.0 as an integer.
        "in the body: a request can have each key only once",
        "in the body: Expected `int | null`, got `float`",
        "in the body: Expected `int`, got `float`",
        # The grammar of media types is only described in words.
        "in the body: media_type",
    ),
}
"""The beginnings of the details of such refusals, by status."""


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case[Any], kwargs: dict[str, Any]) -> None:
    """Keep a valid long poll from waiting."""
    if case.path == "/changes" and "wait" in case.query and str(case.query["wait"]) in map(str, range(61)):
        case.query["wait"] = 0


@schemathesis.hook
def filter_failure(
    context: schemathesis.HookContext, failure: Failure, case: schemathesis.Case[Any], response: schemathesis.Response
) -> bool:
    """Return whether a failure counts."""
    if isinstance(failure, ServerError):
        return response.json()["type"] not in ("/problems/version-not-reached", "/problems/unsupported")
    if not isinstance(failure, RejectedPositiveData):
        return True
    if "0" in (case.headers.get("If-Match"), case.headers.get("If-None-Match")):
        return False  # schemathesis takes this for valid, although the patterns exclude it
    detail = re.sub(r"^operation \d+: ", "", response.json()["detail"])
    return "operations" not in response.json() and not detail.startswith(
        EXPECTED_REJECTIONS.get(response.status_code, ())
    )
