"""Halts a node that runs a second cluster (rule 4 of consensus/history.py), and keeps it halted across a restart.

The node leaves a marker file in its data directory. A process that finds the file starts halted, and listens as it does
before a bootstrap. It serves again only if no member of the other cluster calls in that time, which is the case after
an operator has stopped an obsolete cluster.
"""

from __future__ import annotations

import asyncio

from sidecar.config.settings import Settings
from sidecar.consensus.files import sync_folder
from sidecar.consensus.history import ListenPeriod, OtherClusters
from sidecar.consensus.ports import Clock
from sidecar.core.machine import Machine
from sidecar.observability.logs import Log
from sidecar.proposer import Proposer

log = Log("tenure.server")

MARKER = "second-cluster"
POLL_S = 0.1


class SecondClusterGuard:
    """Call ``start`` on the event loop, before the node's first cycle."""

    def __init__(self, settings: Settings, others: OtherClusters, proposer: Proposer[Machine], clock: Clock) -> None:
        self._node_id = settings.node_id
        self._marker = settings.data_dir / MARKER
        self._others = others
        self._proposer = proposer
        self._listening = ListenPeriod(clock, (), settings.bootstrap_listen_ms / 1000, step_max_s=4 * POLL_S)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._others.on_second_cluster = self._on_change
        if self._marker.exists():
            self._others.suspect(
                f"{self._node_id} ran a second cluster before it was restarted, and is listening for members of the "
                "other one (bootstrap_listen_ms)"
            )
            self._listen()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _listen(self) -> None:
        """Poll until the listening period ends, and then resume serving unless the other cluster has called."""
        if self._others.is_confirmed:
            return
        has_listened_enough = self._listening.allows_bootstrap()
        if has_listened_enough:
            log.warning("no member of the other cluster has connected, so this node resumes serving")
            self._others.suspect("")  # An empty reason withdraws the suspicion.
        else:
            self._timer = asyncio.get_running_loop().call_later(POLL_S, self._listen)

    def _on_change(self, reason: str) -> None:
        """Halt the node and write the marker file, or undo both if ``reason`` is empty."""
        self._proposer.halt(reason)
        try:
            if reason:
                self._marker.touch()
            else:
                self._marker.unlink(missing_ok=True)
            sync_folder(self._marker.parent)
        except OSError as error:
            log.error("cannot update the second-cluster marker file", path=str(self._marker), error=str(error))
