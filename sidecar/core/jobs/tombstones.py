"""Tombstones, which keep the code of agents from recreating a job that an operator has deleted.

Rules
  * A tombstone holds the fingerprints of the definitions that the cluster knew for the job (definitions.py). A job that
    no code has defined leaves no tombstone.
  * While the job does not exist, these definitions are rejected. Any other definition creates the job, and so does
    ``ApplyJobs``.
  * The tombstone stays when the job is created again, so that its definitions are still recognized as older ones.
  * A delete without ``blocks_definitions`` removes the job's tombstone.
  * There are at most ``jobs_max`` tombstones. Beyond that, the tenant with the most tombstones loses its oldest one.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from sidecar.core.coordination.requests import fingerprint_of
from sidecar.core.jobs.commands import DefineJob, DeleteJob
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table

# How many definitions of a job, and how many characters of the operator's reason, a tombstone keeps.
DEFINITIONS_MAX = 16
REASON_CHARACTERS_MAX = 200


class Tombstone(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str
    name: str
    definitions: tuple[tuple[int, bytes], ...]  # (number, fingerprint) pairs, oldest first
    actor: str
    reason: str


TOMBSTONES = Table(30, list[Tombstone], since=Feature.TOMBSTONES)


class Tombstones(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # Each tenant's tombstones by job name, oldest first.
        self._of_tenant: dict[str, dict[str, Tombstone]] = {}
        for row in context.stored.rows(TOMBSTONES):
            self._of_tenant.setdefault(row.tenant, {})[row.name] = row

    def collect_state(self) -> Saved:
        return {TOMBSTONES: [row for rows in self._of_tenant.values() for row in rows.values()]}

    def get(self, key: Key) -> Tombstone | None:
        tenant, name = key
        return self._of_tenant.get(tenant, {}).get(name)

    def add(self, command: DeleteJob, specs: Mapping[int, JobSpec]) -> bool:
        """Keep the definitions in ``specs`` from recreating the job, and return whether the job now has a tombstone.

        ``specs`` maps each definition's number to its specification.
        """
        key = (command.tenant, command.name)
        # Removing and inserting the tombstone makes it the tenant's newest, which is evicted last.
        earlier = self.remove(key)
        blocked = dict(earlier.definitions if earlier else ())
        blocked |= {number: _fingerprint(spec) for number, spec in specs.items()}
        if not blocked:
            return False
        self._of_tenant.setdefault(command.tenant, {})[command.name] = Tombstone(
            tenant=command.tenant,
            name=command.name,
            definitions=tuple(sorted(blocked.items())[-DEFINITIONS_MAX:]),
            actor=command.actor,
            reason=command.reason[:REASON_CHARACTERS_MAX],
        )
        self._evict_surplus()
        # The eviction may have removed this very tombstone.
        return self.get(key) is not None

    def _evict_surplus(self) -> None:
        surplus = sum(map(len, self._of_tenant.values())) - self._context.limits.jobs_max
        for _ in range(surplus):
            largest = max(self._of_tenant, key=lambda tenant: (len(self._of_tenant[tenant]), tenant))
            oldest = next(iter(self._of_tenant[largest]))
            self.remove((largest, oldest))

    def remove(self, key: Key) -> Tombstone | None:
        tenant, name = key
        rows = self._of_tenant.get(tenant, {})
        row = rows.pop(name, None)
        if not rows:
            self._of_tenant.pop(tenant, None)
        return row

    def last_number(self, key: Key) -> int:
        """Return the number of the newest definition in the job's tombstone, or 0 if the job has no tombstone."""
        row = self.get(key)
        if row is None:
            return 0
        number, _ = row.definitions[-1]
        return number

    def number_of(self, key: Key, spec: JobSpec) -> int:
        """Return the number that a definition had when its job was deleted, or 0 if it is not in the tombstone."""
        row = self.get(key)
        if row is None:
            return 0
        wanted = _fingerprint(spec)
        return next((number for number, fingerprint in row.definitions if fingerprint == wanted), 0)

    def reject_if_blocked(self, key: Key, spec: JobSpec) -> Rejected | None:
        """Return a rejection if this definition may not create the job."""
        row = self.get(key)
        if row is None or not self.number_of(key, spec):
            return None
        message = (
            f"{row.actor} deleted job {row.name} ({row.reason}), so the same definition does not create it again; "
            "change the definition, or apply the job explicitly"
        )
        return reject(Reason.JOB_DELETED, message, job=row.name, actor=row.actor)


def _fingerprint(spec: JobSpec) -> bytes:
    """Return a hash of a specification. Like the fingerprints of requests, it is equal in all releases."""
    return fingerprint_of(DefineJob(tenant="", name="", session="", spec=spec))
