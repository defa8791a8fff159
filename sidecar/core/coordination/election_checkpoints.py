"""The checkpoint of an election: a state, such as an offset, that each leader leaves for the next.

Rules
  * Only the holder of the current fencing token writes, also during a pause or a graceful transfer.
  * A holder numbers its writes. One that arrives after a later one is rejected, and a repeat changes nothing.
  * Only retiring the election deletes its checkpoint. Until then it is not forgotten, and keeps the capacity 1.
  * A write emits no event, because a busy leader would push everything else out of the history.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.commands import CheckpointLease
from sidecar.core.coordination.elections import ELECTIONS_MAX, ELECTIONS_PER_TENANT_MAX, Checkpoint, Elections
from sidecar.core.coordination.leases import Leases
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, reject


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
            message = (
                f"{command.name} is a plain lease, and only an election has a checkpoint. Declare an election, or "
                f"retire unused ones: a tenant can have {ELECTIONS_PER_TENANT_MAX}, and the cluster {ELECTIONS_MAX}"
            )
            return reject(Reason.ELECTION_NOT_FOUND, message + self._context.fixed_note)
        checkpoint = Checkpoint(command.state, command.token, command.sequence)
        if row.checkpoint is not None and _supersedes(row.checkpoint, checkpoint):
            message = f"this holder has stored checkpoint {row.checkpoint.sequence}; a new one needs a higher sequence"
            return reject(Reason.CHECKPOINT_SUPERSEDED, message, sequence=row.checkpoint.sequence)
        self._elections.put(replace(row, checkpoint=checkpoint))
        return Done(revision=self._context.revision)


def _supersedes(stored: Checkpoint, written: Checkpoint) -> bool:
    return stored.token == written.token and stored.sequence >= written.sequence and stored != written
