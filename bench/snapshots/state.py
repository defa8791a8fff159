"""Builds a large state quickly: one real record and one real occurrence, each copied many times."""

from __future__ import annotations

import hashlib
import time
from typing import Any

from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.coordination.records import RECORDS
from sidecar.core.jobs.occurrence_table import OCCURRENCES
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Captured
from sidecar.core.machine import Machine
from sidecar.proposer import proposer

TENANT = "default"
HISTORY_PER_JOB = 100
RESULT = b"r" * 238
DAY_MS = 86_400_000


def _key_of(number: int) -> str:
    """Return a key in the form of an effect's, so that its record stays in memory and is not sealed.

    Real keys arrive in no particular order, which makes them more expensive to sort.
    """
    return f"job-{0:012}-{hashlib.sha256(b'%d' % number).hexdigest()[:24]}"


def build_state(records: int, occurrences: int) -> list[bytes]:
    """Return the payload of a snapshot. 250,000 records and 100,000 occurrences make 135 MB."""
    machine = Machine()
    stamp = c.Stamp(1, int(time.time() * 1000))

    def do(command: c.Command) -> Any:
        result, _ = machine.apply(stamp, c.Request(command=command))
        assert not isinstance(result, Rejected), result
        return result

    do(c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="bench", reason="bench"))
    spec = JobSpec(owner="bench", runbook_url="https://example.org/", schedule=Schedule(kind=ScheduleKind.MANUAL))
    jobs = [f"job-{number}" for number in range(occurrences // HISTORY_PER_JOB + 1)]
    for name in jobs:
        do(c.ApplyJobs(jobs=(c.JobDefinition(tenant=TENANT, name=name, spec=spec),), actor="bench"))
    session = do(c.OpenSession(tenant=TENANT, suffix="bench", ttl_ms=10_000)).session
    first = _key_of(0)
    do(c.BeginRecord(tenant=TENANT, key=first, session=session, fingerprint=b"f" * 32, retention_ms=DAY_MS))
    do(c.CompleteRecord(tenant=TENANT, key=first, session=session, attempt=1, result=RESULT))
    do(c.TriggerJob(tenant=TENANT, name=jobs[0], actor="bench", reason="bench"))
    run = machine.run(do(c.ClaimRun(tenant=TENANT, session=session, jobs=(jobs[0],))).run)
    assert run is not None
    do(c.CompleteRun(tenant=TENANT, session=session, run=run.run, token=run.token, result=RESULT))
    do(c.CloseSession(tenant=TENANT, session=session))

    saved = dict(machine.collect_state())
    (record,) = saved[RECORDS]
    (occurrence,) = saved[OCCURRENCES]
    keys = map(_key_of, range(records))
    saved[RECORDS] = [replace(record, key=key, expires_ms=record.expires_ms + at) for at, key in enumerate(keys)]
    saved[OCCURRENCES] = [
        replace(occurrence, job=jobs[number // HISTORY_PER_JOB], due_ms=occurrence.due_ms - occurrences + number)
        for number in range(occurrences)
    ]
    return proposer.Captured(Captured(saved), []).encode()
