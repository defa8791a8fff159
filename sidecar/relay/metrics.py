"""The metrics of a relay. They exclude the voter metrics, so that alerts about voters do not count relays."""

from __future__ import annotations

import datetime
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, Metric, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.registry import Collector

from sidecar.host.version import VERSION
from sidecar.relay.calls import Calls
from sidecar.relay.identity import Identity
from sidecar.relay.voters import Voters


class RelayMetrics(Collector):
    def __init__(self, identity: Identity, voters: Voters, calls: Calls) -> None:
        self._identity = identity
        self._voters = voters
        self._calls = calls
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    async def render_async(self) -> bytes:
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        yield InfoMetricFamily("tenure_relay_build", "version of this sidecar", {"version": VERSION})
        yield GaugeMetricFamily(
            "tenure_relay_connected", "1 while the relay has a ready voter", not self._voters.trouble
        )
        yield GaugeMetricFamily("tenure_relay_streams", "open agent streams", len(self._calls.streams))
        yield CounterMetricFamily(
            "tenure_relay_moves", "times that the relay disconnected from its voter to fail over", self._voters.moves
        )
        expiry = GaugeMetricFamily(
            "tenure_certificate_expires_timestamp_seconds",
            "expiry time of each certificate in use",
            labels=("setting",),
        )
        expiring = GaugeMetricFamily(
            "tenure_certificate_expiring", "1 while the certificate should be renewed", labels=("setting",)
        )
        for setting, validity in self._identity.renewal.validities.items():
            expiry.add_metric((setting,), validity.ends.timestamp())
            expiring.add_metric((setting,), bool(validity.warning(datetime.datetime.now(datetime.UTC))))
        yield expiry
        yield expiring
