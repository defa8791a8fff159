"""The dependencies of the session, lease and dedup services. runtime.py adds those of the other services."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property

from sidecar.config.settings import Settings
from sidecar.consensus.node import Node
from sidecar.consensus.ports import Clock
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.host.open_files import OpenFiles
from sidecar.observability.metrics import Metrics
from sidecar.observability.overload import Overload
from sidecar.proposer import AsyncProposer
from sidecar.services.lookups import Lookups
from sidecar.services.streams.watch_hub import WatchHub


@dataclass
class NodeRuntime:
    settings: Settings
    clock: Clock
    node: Node
    proposer: AsyncProposer[Coordinator]
    hub: WatchHub
    _: KW_ONLY
    metrics: Metrics = field(default_factory=Metrics)
    overload: Overload = field(default_factory=Overload)
    open_files: OpenFiles = field(default_factory=OpenFiles)
    # Set on SIGTERM. The sidecar then rejects new sessions, but keeps serving connected agents.
    draining: bool = False
    drain_ends_s: float = 0.0  # on the monotonic clock
    # Set just before the gRPC server stops. From then on, a broken stream does not mean that its agent failed.
    stopping: bool = False
    # A callback for each open agent stream, by connection id. The callback takes ``stops_in_ms`` and notifies the
    # stream that this node is shutting down.
    streams: dict[str, Callable[[int], None]] = field(default_factory=dict)
    # Called with the service, method, status code and duration in seconds of each finished call. The duration is None
    # for streams, where it is not meaningful.
    observe_request: Callable[[str, str, str, float | None], None] = lambda service, method, code, seconds: None

    @cached_property
    def lookups(self) -> Lookups:
        hang_s = self.settings.election_max_ms / 1000  # as for a sync
        return Lookups(self.node.keeper, self.clock, hang_s, self.metrics.sealed_read_seconds.observe)
