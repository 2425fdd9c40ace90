"""Counters, gauges and histograms that are cheap enough for every request.

The classes of prometheus_client lock a mutex for each update, and search the buckets of a histogram one by one. A node
updates its metrics from one thread only, so these classes need no lock. `MetricFamilies` hands their values to
prometheus_client, which only formats them.

These classes save 10 % of a cached read. On an embedded node, `bench.instructions` counted 205,000 instructions for one
read, and 228,000 with the counters and histograms of prometheus_client 0.26. With 64 reads at once, it counted 94,000
and 105,000 for each read.
"""

import itertools
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Literal, NamedTuple, Protocol, Self

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.registry import Collector

LabelValues = Sequence[str] | str
"""For the documentation of a label: either all its possible values, or a string that describes them."""

MetricType = Literal["counter", "gauge", "histogram"]

Sample = tuple[str, dict[str, str], float]
"""One line of output: the suffix of its name, such as "_bucket", its additional labels, such as `le`, and its value."""


class Child(Protocol):
    """The value of a metric for one combination of labels."""

    def samples(self) -> Iterable[Sample]:
        """Return the samples to write out."""
        ...


class Counter:
    """A counter."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value: float = 0

    def inc(self, amount: float = 1) -> None:
        """Add an amount of at least 0."""
        self.value += amount

    def samples(self) -> Iterator[Sample]:
        """Return the samples to write out."""
        yield "_total", {}, self.value


class Gauge:
    """A gauge."""

    __slots__ = ("_read",)

    def __init__(self) -> None:
        self._read: Callable[[], float] = float

    @property
    def value(self) -> float:
        """The present value."""
        return self._read()

    def set(self, value: float) -> None:
        """Set the value."""
        self._read = lambda: value

    def set_function(self, read: Callable[[], float]) -> None:
        """Call a function for the value whenever the metrics are read."""
        self._read = read

    def samples(self) -> Iterator[Sample]:
        """Return the samples to write out."""
        yield "", {}, self._read()


class Histogram:
    """A histogram with fixed buckets."""

    __slots__ = ("_bounds", "_counts", "_sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = [float(bound) for bound in bounds]
        self._counts = [0] * (len(bounds) + 1)
        self._sum: float = 0

    @property
    def count(self) -> int:
        """The number of values so far."""
        return sum(self._counts)

    def observe(self, value: float, count: int = 1) -> None:
        """Add a value `count` times."""
        self._counts[bisect_left(self._bounds, value)] += count
        self._sum += value * count

    def buckets(self) -> dict[float, float]:
        """Return the number of values in each bucket, by the bucket's upper bound. The counts are not cumulative.

        Values above the highest bound are counted in the last bucket.
        """
        counts: dict[float, float] = dict(zip(self._bounds, self._counts, strict=False))
        counts[self._bounds[-1]] += self._counts[-1]
        return counts

    def samples(self) -> Iterator[Sample]:
        """Return the samples to write out."""
        total = 0
        for bound, count in zip((*map(str, self._bounds), "+Inf"), self._counts, strict=True):
            total += count
            yield "_bucket", {"le": bound}, total
        yield "_count", {}, total
        yield "_sum", {}, self._sum


class MetricInfo(NamedTuple):
    """The description of a metric, from which the reference page is generated."""

    name: str
    type: MetricType
    labels: Mapping[str, LabelValues]
    description: str


class MetricFamily[C: Child]:
    """A metric, with a value for each combination of its labels."""

    def __init__(self, info: MetricInfo, factory: Callable[[], C]) -> None:
        self.info = info
        self._factory = factory
        self._children: dict[tuple[str, ...], C] = {}

    def labels(self, *values: str) -> C:
        """Return the counter, gauge or histogram for these label values. On a hot path, look it up once and keep it."""
        child = self._children.get(values)
        if child is None:
            if len(values) != len(self.info.labels):
                raise ValueError(f"{self.info.name} has the labels {', '.join(self.info.labels) or 'none'}")
            child = self._children[values] = self._factory()
        return child

    def items(self) -> Iterable[tuple[tuple[str, ...], C]]:
        """Return each combination of label values so far, with its counter, gauge or histogram."""
        return self._children.items()

    def initialize_labels(self) -> Self:
        """Create every combination of label values with the value 0.

        Otherwise a series would first appear with the value 1, and Prometheus would not see that event as an increase.
        """
        for values in itertools.product(*self.info.labels.values()):
            self.labels(*values)
        return self

    def clear(self) -> None:
        """Remove all values."""
        self._children.clear()

    def to_prometheus(self) -> Metric:
        """Return the metric for prometheus_client."""
        name, type_, labels, description = self.info
        family = Metric(name.removesuffix("_total"), description, type_)
        for values, child in self._children.items():
            common_labels = dict(zip(labels, values, strict=True))
            for suffix, sample_labels, value in child.samples():
                family.add_sample(family.name + suffix, common_labels | sample_labels, value)
        return family


class MetricFamilies(Collector):
    """The metrics of a registry."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._families: list[MetricFamily[Counter] | MetricFamily[Gauge] | MetricFamily[Histogram]] = []
        self._collect_callbacks: list[Callable[[], None]] = []
        registry.register(self)

    def counter(self, name: str, description: str, **labels: LabelValues) -> MetricFamily[Counter]:
        """Add a counter."""
        family = MetricFamily(MetricInfo(name, "counter", labels, description), Counter)
        self._families.append(family)
        return family

    def gauge(self, name: str, description: str, **labels: LabelValues) -> MetricFamily[Gauge]:
        """Add a gauge."""
        family = MetricFamily(MetricInfo(name, "gauge", labels, description), Gauge)
        self._families.append(family)
        return family

    def histogram(
        self, name: str, description: str, bounds: Sequence[float], **labels: LabelValues
    ) -> MetricFamily[Histogram]:
        """Add a histogram with these upper bounds, besides infinity."""
        family = MetricFamily(MetricInfo(name, "histogram", labels, description), partial(Histogram, bounds))
        self._families.append(family)
        return family

    def on_collect(self, callback: Callable[[], None]) -> None:
        """Call a function whenever the metrics are read."""
        self._collect_callbacks.append(callback)

    def list_metrics(self) -> list[MetricInfo]:
        """Return all metrics by name."""
        return sorted(family.info for family in self._families)

    def collect(self) -> Iterator[Metric]:
        """Return the metrics for prometheus_client."""
        for callback in self._collect_callbacks:
            callback()
        for family in self._families:
            yield family.to_prometheus()
