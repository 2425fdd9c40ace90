"""What a node says about itself and its caller."""

from kvcore.client._calls.responses import (
    ReceivedResponse,
    get_media_type,
    has_problem,
    json_parser,
    parse_json,
    raise_for_status,
    unexpected_response_error,
)
from kvcore.client._calls.retry import Call, Retrier, Steps
from kvcore.model import JSON
from kvcore.wire.caller import Caller
from kvcore.wire.health import CacheStats, Health, Ready
from kvcore.wire.kv import Data


class NodeOperations:
    """The operations that name no key."""

    _retrier: Retrier

    def health(self) -> Steps[Health]:
        """Return the health of the node, even if it is unhealthy."""

        def parse(response: ReceivedResponse) -> Health:
            if get_media_type(response) != JSON:  # an unhealthy node sends its health as JSON, with status 503
                raise_for_status(response)
            return parse_json(response, Health)

        return self._retrier.run(Call(method="GET", target="/health", parse=parse))

    def is_ready(self) -> Steps[bool]:
        """Return False if the node is starting or stopping.

        Raises:
            UnavailableError: the node does not respond, or is not ready because of its store. The message says why.
        """

        def parse(response: ReceivedResponse) -> bool:
            if has_problem(response, "draining"):
                return False
            raise_for_status(response)
            parse_json(response, Ready)  # any web server could return 200
            return True

        return self._retrier.run(Call(method="GET", target="/health/ready", parse=parse))

    def metrics(self) -> Steps[str]:
        """Return the metrics of the node in the Prometheus text format."""

        def parse(response: ReceivedResponse) -> str:
            raise_for_status(response)
            if b"# TYPE kvcore_" not in response.body:
                raise unexpected_response_error(response)
            return response.body.decode(errors="replace")

        return self._retrier.run(Call(method="GET", target="/metrics", parse=parse))

    def whoami(self) -> Steps[Caller]:
        """Return the name, scopes and key prefixes of this client's token. Any valid token may ask."""
        call = Call(method="GET", target="/whoami", parse=json_parser(Data[Caller]))
        return (yield from self._retrier.run(call)).data

    def cache_stats(self) -> Steps[CacheStats]:
        """Return the size and the hit rate of the cache. If the node has no cache, `has_cache` is False."""
        return self._retrier.run(Call(method="GET", target="/cache/stats", parse=json_parser(CacheStats)))
