"""Erasure, which removes all content of a deleted job from the state.

Rules
  * An erasure never hides work: it is rejected while a run or an effect is active, or an outcome is in doubt.
  * A name of which nothing is known may be misspelled, so its caller gets an error. The erasure still runs, because
    events and the audit log can quote a job after its history has expired.
  * The command deletes the job and queues its name. Deadlines then remove a bounded number of rows in each slice of
    cluster time (sweeps.py), so the erasure finishes without its caller. Until then, no job can have that name.
  * The leader recalls the job's sealed work (duties/history.py). The erasure waits until it reports that none is left.
  * Only the records that name the job are removed: its effects, its triggers' keys and its rejections.
  * A *scan* then blanks the job's errors and keys in the events. It takes slices too, for one tenant at a time.
  * Last, each part blanks the texts that it has copied from the job (``Part.on_jobs_erased``, ``Part.on_keys_erased``).
  * A copy of a key can outlast its record, so the job is recognized by the start of the key. Jobs with similar names
    share that start. Their keys are blanked too, but only those that no record has any more.
  * Names, actors and reasons stay in events and in the audit log. So do spending and operators' switches.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import key_name, progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.sealing import Sealing
from sidecar.core.jobs.steps import Steps
from sidecar.core.jobs.tombstones import Tombstones
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import RECORD_KINDS, Event, Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import ERASED, Part
from sidecar.core.kernel.results import Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table, Value

EVENTS_PER_ROW = 20  # Reading this many events takes about as long as removing a row.
_KINDS_WITH_ERRORS = (Kind.OCCURRENCE_ENDED, Kind.RUN_INTERRUPT_ACKNOWLEDGED)


class Scan(msgspec.Struct, frozen=True, array_like=True):
    """The jobs whose events are being blanked, and the revision at which that continues."""

    tenant: str = ""
    jobs: tuple[str, ...] = ()
    revision: int = 0


ERASURES = Table(52, list[Key], since=Feature.ERASURE)
ON_DISK = Table(57, list[tuple[Key, int]], since=Feature.SEALED_ROWS)
SCAN = Value(22, Scan, Scan(), since=Feature.ERASED_KEYS)


class Erasure(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(JobRecords)
        self._steps = context.part(Steps)
        self._occurrences = context.part(Occurrences)
        self._queue = context.part(Jobs).erasing
        self._scan = context.stored.value(SCAN)
        self._slice_ms: int | None = None
        self._next_slice = context.agenda.kind(Rank.ERASURE, lambda _: self._slice_ms, self._erase_slice)
        # The erasures that may have sealed rows left. The number distinguishes two of the same name.
        self.on_disk = dict(context.stored.rows(ON_DISK))
        self._queue.update(dict.fromkeys(context.stored.rows(ERASURES)))
        self._schedule()

    def collect_state(self) -> Saved:
        return {ERASURES: list(self._queue), ON_DISK: list(self.on_disk.items()), SCAN: self._scan}

    def check(self, key: Key) -> Rejected | None:
        """Return a rejection if the job has work that is running or in doubt."""
        _, name = key
        index = self._occurrences.by_job.get(key)
        record = self._records.first_of_job(key, is_open=True)
        if (index and index.running) or (record and record.state is RecordState.IN_PROGRESS):
            message = f"job {name} is still running, so nothing was erased; cancel its occurrences, or let them end"
            return reject(Reason.RUN_ACTIVE, message, job=name)
        if record or (index and index.held):
            doubt = f"its effect {record.key} is in doubt" if record else "it has a held occurrence"
            return reject(Reason.JOB_IN_DOUBT, f"job {name} was not erased, because {doubt}; resolve that", job=name)
        return None

    def is_unknown(self, key: Key) -> bool:
        """Return whether the name has no job, occurrence, record, tombstone or unfinished erasure."""
        known = (self._context.part(Jobs).table, self._occurrences.by_job, self._occurrences.sealed, self._queue)
        has_traces = self._records.first_of_job(key, is_open=False) or self._context.part(Tombstones).get(key)
        return self._context.has(Feature.UNKNOWN_ERASURES) and not has_traces and all(key not in each for each in known)

    def start(self, key: Key) -> None:
        if key not in self._queue and (serial := self._context.part(Sealing).last_bundle):
            self.on_disk[key] = serial
        self._queue[key] = None
        self._schedule()

    def note_emptied(self, key: Key, serial: int) -> None:
        if self.on_disk.get(key) == serial:
            del self.on_disk[key]

    def _schedule(self) -> None:
        self._slice_ms = None
        if self._queue:
            # A node that loads a snapshot must find the same time.
            self._slice_ms = (self._context.now_ms // sweeps.SLICE_MS + 1) * sweeps.SLICE_MS
            self._next_slice.arm((), self._slice_ms)

    def _erase_slice(self, _: tuple[()]) -> None:
        """Remove the next rows. The jobs take turns, so that a large one does not delay the others."""
        left = sweeps.ROWS_PER_SLICE
        finished: dict[Key, None] = {}
        for key in list(islice(self._queue, left)):
            del self._queue[key]
            is_cancelling = key in self._occurrences.sweeps
            while left > 0 and not is_cancelling and (removed := self._remove_next(key)):
                left -= removed
            (self._queue if left <= 0 or is_cancelling or key in self.on_disk else finished)[key] = None
            if left <= 0:
                break
        if self._context.has(Feature.ERASED_KEYS):
            self._queue.update(finished)
            finished = self._scan_events(finished)
        elif finished:
            self._context.history.blank_reasons(_KINDS_WITH_ERRORS, finished)
        if finished:
            for part in self._context.overriding(Part, "on_jobs_erased"):
                part.on_jobs_erased(finished)
        self._schedule()

    def _scan_events(self, emptied: Collection[Key]) -> dict[Key, None]:
        """Continue the scan, or start one for jobs that have no rows left. Return the jobs that it has finished."""
        if emptied and not self._scan.jobs:
            tenant, _ = next(iter(emptied))
            self._scan = Scan(tenant, tuple(job for owner, job in emptied if owner == tenant))
        tenant = self._scan.tenant
        jobs = self._scan.jobs
        if not jobs:
            return {}
        starts = tuple(f"{key_name(job)}-" for job in jobs)
        old_starts = tuple(f"job/{job}/" for job in jobs)  # of release 0.1.0

        def is_erased(key: str) -> bool:
            is_of_job = key.startswith(old_starts) or _is_effect_key(key, starts)
            return is_of_job and (tenant, key) not in self._records.table

        def blank(event: Event) -> Event:
            if event.kind in RECORD_KINDS and is_erased(event.subject):
                return replace(event, subject=ERASED)
            return replace(event, reason="") if event.kind in _KINDS_WITH_ERRORS and event.subject in jobs else event

        limit = sweeps.ROWS_PER_SLICE * EVENTS_PER_ROW
        if revision := self._context.history.rewrite(tenant, self._scan.revision, limit, blank):
            self._scan = replace(self._scan, revision=revision)
            return {}
        self._scan = Scan()
        for part in self._context.overriding(Part, "on_keys_erased"):
            part.on_keys_erased(tenant, is_erased)
        for job in jobs:
            del self._queue[tenant, job]
        return dict.fromkeys((tenant, job) for job in jobs)

    def _remove_next(self, key: Key) -> int:
        """Remove one occurrence or record. Return how many rows that has touched, or 0 if nothing is left."""
        if row := next(self._occurrences.walk(*key, None, held=False), None):
            touched = 1 + len(self._steps.of(progress_key(row))) + self._records.effect_count(progress_key(row))
            self._occurrences.remove(row)
            return touched
        if record := self._records.first_of_job(key, is_open=False):
            self._records.discard(record.tenant, record.key)
            return 1
        return 0


def _is_effect_key(key: str, starts: tuple[str, ...]) -> bool:
    """Return whether one of the starts is followed by the rest of an occurrence's key, and by a separator."""
    if not key.startswith(starts):
        return False
    parts = (key.removeprefix(start).replace("/", "-").split("-", 2) for start in starts if key.startswith(start))
    return any(due.isdigit() and len(digest) == 24 for due, digest, _ in (each for each in parts if len(each) == 3))
