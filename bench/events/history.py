"""Loads a day of finished events in bulk. Each is a keyed trigger with three effects, of a job with default history."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace
from tenure.v1 import job_pb2

from bench.capacity.customers import PLACEMENT, RESULT
from bench.clients import TENANT
from bench.cost.states import WHO
from bench.keys.loader import DAY_MS, KEYS_MS, Copy, Templates
from bench.keys.stores import TenureStore
from bench.programs.events import EFFECTS, JOB, PAYLOAD_BYTES, SLOTS
from bench.year.driver import OWNER, holder_of
from sidecar.core import commands as c
from sidecar.core.jobs import sealing
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.field_bounds import TTL_MAX_MS
from sidecar.sealed_rows import Row, pack
from sidecar.services.translate.job_specs import spec_of
from sidecar.services.translate.trigger_keys import hash_trigger_key, trigger_record_key, words_to_store

COPIES = 500  # of each template, whose due times they precede by a millisecond each
SPAN_MS = DAY_MS - 60_000  # The first events leave the history a minute after the start.
PAYLOAD = b"loaded".ljust(PAYLOAD_BYTES)
SEPARATOR = b"\xc1separator\xc1"


def key_of_event(number: int) -> str:
    return f"event-{number}"


class EventStore(TenureStore):
    """Three voters with ``count`` keys and ``events`` finished events, whose number is a multiple of COPIES."""

    def __init__(self, work: Path, count: int, events: int, memory_mb: int) -> None:
        super().__init__(work / f"events-{events}", count, 3, memory_mb)
        self.events = events

    def copy_more(self, templates: Templates) -> Iterator[list[Row]]:
        """Run the templates. The core seals each once it is beyond the job's ``history_count``."""
        spec = job_pb2.JobSpec(**OWNER, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW, concurrent_max=3 * SLOTS)
        spec.schedule.manual.SetInParent()
        job = c.JobDefinition(tenant=TENANT, name=JOB, spec=spec_of(spec, ""))
        templates.do(c.SetClusterName(cluster="bench"))
        templates.do(c.ApplyJobs(jobs=(job,), **WHO))
        blocks = self.events // COPIES
        unsealed: deque[tuple[Run, int]] = deque()
        with patch.object(sealing, "RECENT_MAX", job.spec.history_count):
            for block in range(blocks + job.spec.history_count):
                templates.now_ms = max(templates.now_ms + COPIES, KEYS_MS + SPAN_MS * min(block, blocks) // blocks)
                unsealed.append((_run_event(templates, key_of_event(block * COPIES)), block * COPIES))
                if template := templates.take():
                    yield templates.multiply(template, _copy(template, *unsealed.popleft()))
        occurrences = templates.machine._occurrences
        history = occurrences.sealed[TENANT, JOB]
        ((shelf, count),) = history.counts
        assert count == blocks
        occurrences.put_sealed((TENANT, JOB), replace(history, counts=((shelf, self.events),)))


def _run_event(templates: Templates, key: str) -> Run:
    machine = templates.machine
    opening = c.OpenSession(tenant=TENANT, suffix="0123456789abcdef", ttl_ms=TTL_MAX_MS, connection="c", node="n1")
    session = templates.do(opening).session
    serving = c.ServeJobs(tenant=TENANT, session=session, jobs=(JOB,), slots=1, plain_keys=True, follows_paths=True)
    templates.do(serving)
    keys: dict[str, Any] = {"key": trigger_record_key(JOB, hash_trigger_key(key)), "key_words": words_to_store(key)}
    templates.do(c.TriggerJob(tenant=TENANT, name=JOB, payload=PAYLOAD, **keys, **WHO))
    (run,) = machine.session_runs(session)
    calls = []
    for number in range(1, EFFECTS + 1):
        named: dict[str, Any] = {"key": f"{machine.idempotency_key(run)}-send-{number}-{'h' * 16}", "name": "send"}
        begin = c.BeginRecord(tenant=TENANT, session=session, **named, owner_loss=c.OwnerLoss.UNKNOWN, keep_long=True)
        templates.do(replace(begin, placement=c.Placement(**PLACEMENT)))
        templates.do(c.CompleteRecord(tenant=TENANT, key=begin.key, session=session, attempt=1, result=RESULT))
        calls.append(c.Call(number=number, kind=job_pb2.CALL_KIND_EFFECT, state=c.CallState.DONE, **named))
    templates.do(c.CompleteRun(**holder_of(run), calls=tuple(calls)))
    templates.do(c.CloseSession(tenant=TENANT, session=session))
    return run


def _copy(template: Sequence[Row], run: Run, first: int) -> Iterable[Copy]:
    """Yield the rows of the events from number ``first`` on. Each gets its own due time, run and key."""
    whole = SEPARATOR.join(part for row in template for part in (row.key, row.body))
    originals = _encode_identity(run.due_ms, run.run, key_of_event(first))
    for number in range(first, first + COPIES):
        copy = whole
        identity = _encode_identity(run.due_ms + first - number, f"r{10**12 + number}", key_of_event(number))
        for original, own in zip(originals, identity, strict=True):
            copy = copy.replace(original, own)
        parts = copy.split(SEPARATOR)
        yield list(zip(parts[::2], parts[1::2], strict=True))


def _encode_identity(due_ms: int, run: str, key: str) -> tuple[bytes, ...]:
    """Return each form that these have in a sealed row."""
    due_times = (due_ms.to_bytes(8), (~due_ms).to_bytes(8, signed=True), b"%d" % due_ms)
    return *due_times, pack(run), f"\0{run}\0".encode(), hash_trigger_key(key).encode(), words_to_store(key)
