"""Lock-free metrics for hot paths: each gRPC call and each cycle of the Raft loop.

Only the event loop updates these metrics, so they do not need the locks that prometheus_client uses.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import INF, floatToGoString

# The maximum number of methods that get their own series. The API has fewer methods than this. Any method beyond the
# maximum is counted as "other".
METHODS_MAX = 200


class Buckets:
    """One series of a histogram."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self.created_s = time.time()
        self._bounds = (*bounds, INF)
        self.counts = [0] * len(self._bounds)
        self._sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self._bounds, value)] += 1
        self._sum += value

    def add_to(self, family: HistogramMetricFamily, **labels: str) -> None:
        """Add this series to ``family``, with the cumulative bucket counts that Prometheus expects."""
        buckets = list(zip(map(floatToGoString, self._bounds), accumulate(self.counts), strict=True))
        family.add_metric(list(labels.values()), buckets, self._sum)
        family.add_sample(f"{family.name}_created", labels, self.created_s)


class Histogram(Buckets, Collector):
    def __init__(self, name: str, description: str, bounds: Sequence[float]) -> None:
        super().__init__(bounds)
        self._name = name
        self._description = description

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(self._name, self._description)
        self.add_to(family)
        yield family


class CallMetrics(Collector):
    def __init__(self, bounds_s: Sequence[float]) -> None:
        self._bounds_s = bounds_s
        self._methods: dict[tuple[str, str], tuple[dict[str, int], Buckets]] = {}

    def record(self, service: str, method: str, code: str, seconds: float | None) -> None:
        """Record a finished gRPC call. ``service`` omits the package name, and ``seconds`` is None for a stream."""
        counts = self._methods.get((service, method))
        if counts is None:
            # Bound the number of series: further methods share one pair of labels.
            key = (service, method) if len(self._methods) < METHODS_MAX else ("other", "other")
            counts = self._methods.setdefault(key, ({}, Buckets(self._bounds_s)))
        codes, durations = counts
        codes[code] = codes.get(code, 0) + 1
        if seconds is not None:
            durations.observe(seconds)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics from copies of the counts, because a scrape runs on another thread."""
        names = ("service", "method")
        calls = CounterMetricFamily("tenure_requests", "finished gRPC calls", labels=(*names, "code"))
        times = HistogramMetricFamily("tenure_request_seconds", "duration of unary gRPC calls", labels=names)
        for (service, method), (codes, durations) in self._methods.copy().items():
            for code, count in codes.copy().items():
                calls.add_metric((service, method, code), count, created=durations.created_s)
            # Streaming methods have no durations.
            if any(durations.counts):
                durations.add_to(times, service=service, method=method)
        yield from (calls, times)
