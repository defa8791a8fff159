"""The identity of a cluster, and starting a new cluster from a backup.

Rules
  * The identity is a random value that distinguishes clusters with the same ``cluster_id``. The first
    ``SetClusterIdentity`` sets it, and later ones change nothing. After a restore, the new cluster gets its own.
  * Restoring a backup marks the state as restored. Applying the first log entry to such a state starts the new cluster,
    before the entry's own command runs. All nodes apply that entry, so they all get the same state.
  * Three counters jump to the current time in microseconds: the fencing token, the revision and the kill epoch. No
    cluster increments a counter a million times per second, so the new values exceed all values of the old cluster, and
    of earlier restores of the same backup. They stay below 2**53, so even a 64-bit float holds them exactly.
  * If the clock shows a time before the backup was taken, the backup's time is used. A counter that is already ahead of
    the clock increases by 2**40.
  * An occurrence is held for review if it had started, or if it was a queued trigger, backfill or one-shot. The old
    cluster may have run it after the backup was taken.
  * Any occurrence that was due before the restore may have had effects that the backup lacks. If it runs again, each
    effect without an outcome is in doubt (progress.py), until an operator answers that the old cluster stopped before
    one of them. Doubts that are open by then stay open, because parallel calls may have had another order.
  * A retry can state instead that the occurrence did nothing since the backup. That is rejected if it was due before an
    earlier restore, because the effects that were lost then are missing from all later backups too.
  * The next restore withdraws both statements.
  * All sessions end. The fleet is paused until an operator resumes it. If the fleet was killed, the kill stays active
    instead, and no longer expires. A switch that replaces either one does not end the review (``awaits_review``).
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from sidecar.core.coordination.commands import SetClusterIdentity
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done
from sidecar.core.kernel.snapshot import Saved, Value

# After a restore, counters jump to the time in microseconds, but to no more than this value. The clock reaches it in
# the year 2112.
_NUMBER_MAX = 1 << 52
_STEP = 1 << 40


class Restored(msgspec.Struct, frozen=True, array_like=True):
    """A marker that the state was restored from a backup. ``actor`` is empty if the state has no such marker."""

    actor: str = ""
    reason: str = ""
    # The first fencing token of the new cluster, or 0 to derive it from the clock.
    first_token: int = 0


MARK = Value(12, Restored, Restored(), since=Feature.BACKUPS)
# The wall time and the cluster time of the last restore, or zeros if this cluster was not restored.
RESTORED_AT = Value[tuple[int, int]](14, tuple[int, int], (0, 0), since=Feature.SAFE_RESTORE)
CLUSTER_IDENTITY = Value(15, str, "", since=Feature.SAFE_RESTORE)
# The wall time of the restore before the last one, or 0.
RESTORED_EARLIER_AT = Value(17, int, 0, since=Feature.SAFE_REPEATS)


class DueWork(Protocol):
    """The fields of an occurrence that decide whether a restore concerns it."""

    @property
    def due_ms(self) -> int: ...
    @property
    def nothing_since_backup(self) -> bool: ...


class Restoration(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.mark = context.stored.value(MARK)
        self.wall_ms, self.cluster_ms = context.stored.value(RESTORED_AT)
        self.cluster_identity = context.stored.value(CLUSTER_IDENTITY)
        self.earlier_wall_ms = context.stored.value(RESTORED_EARLIER_AT)

    def handlers(self) -> Handlers:
        return {SetClusterIdentity: self.identify}

    def collect_state(self) -> Saved:
        return {
            MARK: self.mark,
            RESTORED_AT: (self.wall_ms, self.cluster_ms),
            CLUSTER_IDENTITY: self.cluster_identity,
            RESTORED_EARLIER_AT: self.earlier_wall_ms,
        }

    def identify(self, command: SetClusterIdentity) -> Done:
        self.cluster_identity = self.cluster_identity or command.identity
        return Done(revision=self._context.revision)

    def may_have_run(self, row: DueWork) -> bool:
        """Return whether the occurrence may have run in the old cluster after the backup was taken."""
        return self.covers(row.due_ms) and not row.nothing_since_backup

    def covers(self, due_ms: int) -> bool:
        """Return whether the old cluster may have run or backfilled this due time."""
        was_restored = self.wall_ms > 0  # ``wall_ms`` is the time of the last restore.
        return was_restored and due_ms <= self.wall_ms


def next_safe_value(number: int, wall_ms: int) -> int:
    """Return a new value for a counter whose value in the backup is ``number``.

    The old cluster cannot have counted up to the new value by ``wall_ms``.
    """
    # No counter grows a million times per second, so the time in microseconds outruns it.
    now_micros = min(wall_ms * 1_000, _NUMBER_MAX)
    if now_micros > number:
        return now_micros
    return number + _STEP  # The counter is already ahead of the clock, so skip a large range instead.
