"""Lists occurrences, of one job or across jobs."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from google.protobuf.message import Message
from tenure.v1 import job_pb2, lease_pb2

from sidecar.core.coordination.record_rows import Record
from sidecar.core.history_reads import STEP, Listed
from sidecar.core.jobs.occurrence_rows import OccurrenceKey, OccurrenceState, row_key
from sidecar.core.kernel import field_bounds
from sidecar.core.machine import Machine
from sidecar.services.calls import fields as check
from sidecar.services.calls.all_tenants import list_across_tenants
from sidecar.services.calls.caller import Answer, Caller, allows_empty_tenant
from sidecar.services.calls.pages import SIZE_DEFAULT, Page
from sidecar.services.diagnoses.doubts import DoubtKind, kind_of
from sidecar.services.diagnoses.remembered_keys import describe_key
from sidecar.services.machine_resource import MachineResource
from sidecar.services.progress import list_entries
from sidecar.services.translate.job_views import Views
from sidecar.services.translate.trigger_keys import hash_trigger_key, hash_words, trigger_record_key

LISTED_MAX = 500
DOUBTS_MAX = 200
REMEMBERED_MAX = 100
_NAME_FORM = r"-?\d{1,18}/\d{1,18}/.*"


class OccurrenceLists(MachineResource):
    def _set_up(self) -> None:
        self._views = Views(self._runtime)

    @allows_empty_tenant
    def list_occurrences(self, request: job_pb2.ListOccurrencesRequest, caller: Caller, answer: Answer) -> None:
        """List the occurrences of all tenants merged by time, or else one tenant after another."""
        if request.newest_first:
            self._list(request, caller, answer)
        else:
            self._list_by_tenant(request, caller, answer)

    def _list(self, request: job_pb2.ListOccurrencesRequest, caller: Caller, answer: Answer) -> None:
        query = _Query(self._machine, request, caller)
        page = Page(
            ("occurrences", caller.tenant, *query.scope),
            request.page_size,
            request.page_token,
            _NAME_FORM,
            most=LISTED_MAX,
        )

        def convert(listed: Listed) -> job_pb2.Occurrence:
            if (row := self._machine.get_whole(listed)) is None:
                return job_pb2.Occurrence()  # The read runs again.
            occurrence = self._views.occurrence(row, listed=True, with_excerpt=not caller.is_viewer)
            if not caller.is_viewer:
                page.count_parsed(row.payload)
            if doubts := query.find_doubts(row)[:DOUBTS_MAX]:
                occurrence.progress.entries.extend(list_entries(self._machine, [*doubts], self._views.now_ms()))
            return occurrence

        def produce(info: lease_pb2.ReadInfo) -> Message:
            page.restart(lambda: self._machine.read_bytes)
            tenants = [caller.tenant] if caller.tenant else sorted(caller.tenants)
            query.look_up_key(tenants)
            remembered = [] if page.after else query.list_remembered()
            if request.newest_first:
                rows = query.walk_by_time(tenants, page.after)
            else:
                rows = query.walk_by_job(caller.tenant, page.after)
            items = page.scan(rows, query.position_of, query.matches, convert)
            return job_pb2.ListOccurrencesResponse(
                occurrences=items, next_page_token=page.next_token, read=info, remembered=remembered
            )

        self._read(request, caller, answer, produce)

    _list_by_tenant = list_across_tenants("occurrences")(_list)


class _Query:
    """The filters and the order of one request."""

    def __init__(self, machine: Machine, request: job_pb2.ListOccurrencesRequest, caller: Caller) -> None:
        self._machine = machine
        self._job = check.job_name(request.job, "job") if request.job else ""
        self._prefix = "" if self._job else check.text(request.job_prefix, "prefix", field_bounds.NAME_BYTES_MAX)
        self._state = OccurrenceState(request.state) if check.enum(request, "state", required=False) else None
        self._since_ms = check.wall_ms(request.ended_since_wall_ms, "ended_since_wall_ms")
        key = check.text(request.trigger_key, "trigger_key", field_bounds.KEY_BYTES_MAX)
        self._key_hash = hash_trigger_key(key) if key else ""
        # Keys are hidden from viewers, who could otherwise guess one word by word.
        self._words = b"" if caller.is_viewer else hash_words(key)
        self._wants_whole_key = bool(self._key_hash) and not self._words
        self._doubt = _read_doubt(request.doubt) if request.HasField("doubt") else None
        self._held_only = request.held_only or self._doubt is not None
        self._group = check.text(request.group, "group", field_bounds.NAME_BYTES_MAX)
        self._by_time = request.newest_first
        self._step = (request.page_size or SIZE_DEFAULT) + 2  # A page may start with the last row of the one before.
        self._notable = request.omit_plain_successes or self._state not in (None, OccurrenceState.SUCCEEDED)
        self._keys: dict[tuple[str, str], Record] = {}  # the records of the whole key, by tenant and job
        # Unused filters are left out, so that nodes of the previous release accept the same page tokens.
        self.scope = [self._job, str(request.state), str(self._held_only)]
        if self._prefix or self._since_ms:
            self.scope += [self._prefix, str(self._since_ms)]
        if self._key_hash or self._doubt or self._by_time:
            self.scope += [self._key_hash, str(self._by_time), *map(str, self._doubt or ())]
        if request.omit_plain_successes:
            self.scope.append("notable")
        if self._group:
            self.scope += ["group", self._group]

    def look_up_key(self, tenants: Sequence[str]) -> None:
        """Find the jobs that remember the whole key, including those that have no occurrence left."""
        if not self._key_hash:
            return
        self._keys.clear()
        jobs = [(each, self._job) for each in tenants] if self._job else self._machine.jobs_with_trigger_keys()
        for tenant, job in jobs:
            if tenant in tenants and job.startswith(self._prefix):
                record = self._machine.record(tenant, trigger_record_key(job, self._key_hash))
                if record is not None and record.triggered is not None:
                    self._keys[tenant, job] = record

    def list_remembered(self) -> list[job_pb2.RememberedKey]:
        records = filter(self._matches_record, self._keys.values())
        newest = heapq.nlargest(REMEMBERED_MAX, records, key=lambda each: (each.begun_ms, each.tenant, each.key))
        return [describe_key(self._machine, each) for each in newest]

    def _matches_record(self, record: Record) -> bool:
        if record.triggered and (row := self._machine.occurrence(*record.triggered)):
            return self.matches(row)
        if self._held_only or self._group:
            return False
        end = record.trigger_end
        # An end that was not recorded may be any.
        return end is None or (self._state in (None, end.state) and end.wall_ms >= self._since_ms)

    def matches(self, row: Listed) -> bool:
        if not row.job.startswith(self._prefix) or self._group not in ("", row.group):
            return False
        if self._state not in (None, row.state) or row.ended_wall_ms < self._since_ms:
            return False
        if (self._held_only and not row.held) or (self._notable and row.is_plain_success):
            return False
        if self._words and not self._matches_trigger_key(row):
            return False
        return self._doubt is None or bool(self.find_doubts(row))

    def _matches_trigger_key(self, row: Listed) -> bool:
        """Return whether the row's trigger key contains the searched words, or equals the whole searched key."""
        return self._words in row.key_words or row_key(row) == self._find_by_whole_key(row.tenant, row.job)

    def find_doubts(self, row: Listed) -> list[Record]:
        """Return the row's effects in doubt of the requested kind. Only lists of held occurrences include any."""
        doubts = self._machine.doubts_of(row) if self._held_only else ()
        return [each for each in doubts if self._doubt in (None, kind_of(each))]

    def position_of(self, row: Listed) -> str:
        name = f"{row.tenant}/{row.job}" if self._by_time else row.job
        return f"{row.due_ms}/{row.sequence}/{name}"

    def walk_by_job(self, tenant: str, after: str) -> Iterator[Listed]:
        """Yield the occurrences after a page position, ordered by job name and then newest first."""
        reached, before = _parse_position(after)
        names: Iterable[str] = [self._job] if self._job else chain([reached], self._list_jobs(tenant, reached))
        for name in names:
            is_partly_listed = name == reached
            yield from self._walk(tenant, name, before if is_partly_listed else None)

    def walk_by_time(self, tenants: Sequence[str], after: str) -> Iterator[Listed]:
        """Yield the occurrences after a page position, newest first. Ties are ordered by tenant and job."""
        reached, before = _parse_position(after)
        last_job = tuple(reached.split("/", 1))  # the tenant and job of the previous page's last item
        walks: list[Iterator[Listed]] = []
        for tenant in tenants:
            names = [self._job] if self._job else self._list_jobs(tenant, "")
            # One walk has the sealed occurrences of all jobs, because one for each job would need as many reads.
            is_merged = not (self._job or self._held_only or self._wants_whole_key or self._group)
            if is_merged:
                sealed = self._machine.walk_sealed_of_tenant(tenant, before, self._step, notable=self._notable)
                walks.append(
                    row for row in sealed if (row.due_ms, row.sequence) != before or row_key(row)[:2] > last_job
                )
            for name in names:
                bound = before
                if before is not None and (tenant, name) > last_job:
                    # If this job has an occurrence that ties with that last item, it is still to be listed. The bound
                    # is exclusive, so move it by one.
                    due_ms, sequence = before
                    bound = (due_ms, sequence + 1)
                if is_merged:
                    walks.append(self._machine.walk_live(tenant, name, bound, notable=self._notable))
                else:
                    walks.append(self._walk(tenant, name, bound))
        return iter(heapq.merge(*walks, key=lambda row: (-row.due_ms, -row.sequence, row.tenant, row.job)))

    def _list_jobs(self, tenant: str, after: str) -> Iterator[str]:
        return self._machine.jobs_with_history(tenant, self._prefix, after, held=self._held_only)

    def _walk(self, tenant: str, job: str, before: tuple[int, int] | None) -> Iterator[Listed]:
        """Return a job's occurrences before a position. In a search for a whole trigger key, return only its match."""
        if not self._wants_whole_key:
            step = self._step if self._job else STEP
            return self._machine.walk_listed(
                tenant, job, before, held=self._held_only, notable=self._notable, step=step, group=self._group
            )
        triggered = self._find_by_whole_key(tenant, job)
        row = self._machine.occurrence(*triggered) if triggered else None
        if row is None:
            return iter([])
        is_in_range = before is None or (row.due_ms, row.sequence) < before
        return iter([row] if is_in_range else [])

    def _find_by_whole_key(self, tenant: str, job: str) -> OccurrenceKey | None:
        record = self._keys.get((tenant, job))
        return record.triggered if record else None


def _read_doubt(doubt: job_pb2.DoubtKind) -> DoubtKind:
    check.enum(doubt, "cause")
    cause = doubt.call_hold or doubt.cause
    return DoubtKind(check.text(doubt.function, "doubt.function", field_bounds.INFO_FIELD_BYTES_MAX), cause)


def _parse_position(after: str) -> tuple[str, tuple[int, int] | None]:
    """Parse a page position into the job name and (due time, sequence)."""
    if not after:
        return "", None
    due_ms, sequence, job = after.split("/", 2)
    return job, (int(due_ms), int(sequence))
