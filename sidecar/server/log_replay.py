"""Checks that a single node gets the recorded outcomes when it applies its log again, before it writes anything.

No other node could repair it, so after a mismatch it does not start. An operator can accept the new state. That state
may lack acknowledged writes, as a backup does, so it gets the protections of a restore (core/coordination/restored.py).
"""

from __future__ import annotations

from sidecar.config.settings import Settings
from sidecar.consensus.node import Node
from sidecar.consensus.ports import StoreError
from sidecar.core.coordination.restored import Restored
from sidecar.core.machine import Machine
from sidecar.observability.logs import Log
from sidecar.server.restoring import describe_review

log = Log("tenure.server")


def check_replay(settings: Settings, node: Node, machine: Machine) -> None:
    """Raise StoreError after a mismatch that the settings do not accept. Do nothing if there are other voters."""
    index = node.replay_alone()
    if not index:
        return
    if settings.accept_mismatch != index:
        other = f" (accept_mismatch names entry {settings.accept_mismatch})" if settings.accept_mismatch else ""
        raise StoreError(
            f"{settings.data_dir}: the checksum of entry {index} does not match{other}: the log now gives other "
            "results than before this restart, so continuing may lose acknowledged writes. This is a bug in Tenure or "
            "a hardware fault. The log and the snapshots were not changed. What to do: copy the directory, wait for "
            f"the longest session TTL, then start once with --accept-mismatch {index} (TENURE_ACCEPT_MISMATCH={index})."
            " As after a restore, that ends all sessions, holds unfinished work for review and pauses all jobs"
        )
    reason = f"writes from entry {index} on may be lost: {describe_review(machine)}"
    machine.mark_restored(Restored("tenure serve --accept-mismatch", reason), keep_identity=True)
    node.accept_mismatch()
    log.warning("continuing with a state that differs from the log's checksums, as after a restore", entry=index)
