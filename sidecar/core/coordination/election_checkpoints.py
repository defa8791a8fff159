"""The checkpoint of an election: a state, such as an offset, that each leader leaves for the next.

Rules
  * Only the holder of the current fencing token writes, also during a pause or a graceful transfer.
  * A holder numbers its writes. One that arrives after a later one is rejected, and a repeat changes nothing.
  * Only retiring the election deletes its checkpoint. Until then it is not forgotten, and keeps the capacity 1.
  * The large checkpoints of a tenant and of the cluster have a total limit. A write that is small, or no larger than
    the stored one, always fits, so one election's state cannot stop the others.
  * A write emits no event, because a busy leader would push everything else out of the history.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.commands import CheckpointLease
from sidecar.core.coordination.elections import Checkpoint, Elections, count_bytes
from sidecar.core.coordination.leases import Leases
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, reject

BYTES_MAX = 128 << 20
BYTES_PER_TENANT_MAX = 64 << 20


class ElectionCheckpoints(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._elections = context.part(Elections)
        self._leases = context.part(Leases)

    def handlers(self) -> Handlers:
        return {CheckpointLease: self.store}

    def store(self, command: CheckpointLease) -> Done | Rejected:
        key = (command.tenant, command.name)
        if stale := self._leases.check_holder(key, command.token, command.session):
            return stale
        row = self._elections.table.get(key)
        if row is None:
            limits = self._elections.limits
            message = (
                f"{command.name} is a plain lease, and only an election has a checkpoint. Declare an election, or "
                f"retire unused ones: a tenant can have {limits.per_tenant}, and the cluster {limits.in_cluster}"
            )
            return reject(Reason.ELECTION_NOT_FOUND, message + self._context.fixed_note)
        checkpoint = Checkpoint(command.state, command.token, command.sequence)
        if row.checkpoint is not None and _supersedes(row.checkpoint, checkpoint):
            message = f"this holder has stored checkpoint {row.checkpoint.sequence}; a new one needs a higher sequence"
            return reject(Reason.CHECKPOINT_SUPERSEDED, message, sequence=row.checkpoint.sequence)
        growth = count_bytes(checkpoint) - count_bytes(row.checkpoint)
        if growth > 0 and (limit := self._find_exceeded_limit(command.tenant, growth)):
            return reject_at_capacity(
                Reason.CHECKPOINTS_FULL, "a checkpoint above 1 KiB does not fit", "checkpoint_bytes_max", limit
            )
        self._elections.put(replace(row, checkpoint=checkpoint))
        return Done(revision=self._context.revision)

    def _find_exceeded_limit(self, tenant: str, growth: int) -> int | None:
        used = self._elections.checkpoint_bytes
        if not self._context.has(Feature.FAMILIES):
            return None
        if used[tenant] + growth > BYTES_PER_TENANT_MAX:
            return BYTES_PER_TENANT_MAX
        limit = min(BYTES_MAX, self._context.limits.checkpoint_bytes_max)
        return limit if used.total() + growth > limit else None


def _supersedes(stored: Checkpoint, written: Checkpoint) -> bool:
    return stored.token == written.token and stored.sequence >= written.sequence and stored != written
