"""Compares a job with the old scheduler that it replaces.

Each due time is paired with a start time from the old scheduler's log, and mismatches are explained.

Due times are computed from the job's current schedule. A log from before the job existed can therefore be used, and a
corrected schedule can be checked immediately. The job's retained history adds what Tenure actually did.
"""

from __future__ import annotations

import calendar
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace
from tenure.v1 import job_pb2

from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import Why
from sidecar.files import times
from sidecar.files.errors import FileError
from sidecar.scheduling.schedules import clock_change_marks, compile_schedule
from sidecar.services.translate import job_specs
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.reasons import describe

DUE_TIMES_MIN = 3
DUE_TIMES_MAX = 200_000
# A start may be logged this long before its due time, because the old scheduler's clock may be ahead.
EARLY_MS = 5_000
# Time zone offsets differ by multiples of 15 minutes.
ZONE_STEP_MS = 900_000
ZONE_APART_MAX_MS = 14 * 3_600_000
NO_RECORD = "no record"


@dataclass(frozen=True, slots=True)
class Span:
    """The period that the old scheduler's log covers, and how far a start may be from its due time."""

    since_ms: int
    until_ms: int
    tolerance_ms: int


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the comparison: a due time, a start time from the old scheduler's log, or both.

    ``difference`` is empty if the two schedulers agree.
    """

    due_ms: int | None
    old_ms: int | None
    tenure: str
    difference: str

    @property
    def at_ms(self) -> int:
        return self.due_ms or self.old_ms or 0


def _find_live_since(revisions: Sequence[job_pb2.JobRevision]) -> int | None:
    """Return when the job last went live, as far back as its retained revisions show, or None in shadow mode."""
    last_shadow = max((each.revision for each in revisions if each.spec.mode == job_pb2.JOB_MODE_SHADOW), default=0)
    return min((each.wall_ms for each in revisions if each.revision > last_shadow), default=None)


class Comparison:
    """One job's due times compared with the old scheduler's ``starts``. The result is in ``rows``."""

    def __init__(
        self,
        job: job_pb2.Job,
        history: Sequence[job_pb2.Occurrence],
        starts: Sequence[int],
        span: Span,
        revisions: Sequence[job_pb2.JobRevision] = (),
    ) -> None:
        self._job = job
        self._span = span
        schedule = job_specs.schedule_of(job.spec.schedule, "schedule")
        self._schedule = compile_schedule(replace(schedule, anchor_ms=job.implied_anchor_wall_ms or schedule.anchor_ms))
        self._late_ms = span.tolerance_ms + job.spec.jitter_ms  # how late a start may be and still match
        # Only scheduled occurrences, which have sequence 0.
        self._history = sorted((each for each in history if not each.sequence), key=lambda each: each.due_wall_ms)
        self._shadow = job.spec.mode == job_pb2.JOB_MODE_SHADOW
        self._live_since_ms = _find_live_since(revisions)
        self._never_due = not self._schedule.next_after(span.since_ms - 1)
        self._starts = sorted(at for at in starts if span.since_ms <= at <= span.until_ms)
        self._old_days = {self._weekday(at) for at in self._starts}
        self.rows = sorted(self._compare_shadow() if self._shadow else self._compare_live(), key=lambda row: row.at_ms)

    def obstacles(self, needed_ms: int) -> list[str]:
        """Return the reasons why the old scheduler is still needed for this job. Empty if it can be switched off."""
        if not self._shadow:
            return []  # Tenure already runs the job.
        found = []
        covered_ms = self._span.until_ms - self._span.since_ms
        recurs = not self._schedule.spec.at_ms
        if different := sum(bool(row.difference) for row in self.rows):
            found.append(
                f"{display.pluralize(different, 'difference')}: correct the job, or skip old ones with --since"
            )
        elif self._never_due:
            return []  # Neither scheduler runs the job, so there will never be anything to compare.
        elif recurs and len(self.rows) < DUE_TIMES_MIN:
            found.append(f"only {len(self.rows)} of the {DUE_TIMES_MIN} due times that are needed were compared")
        if covered_ms < needed_ms:
            found.append(
                f"the file covers {rounded_duration(covered_ms)}; --for asks for {rounded_duration(needed_ms)}"
            )

        # Agreement on times is not enough: the job must also be able to run.
        if self._job.switch_id:
            found.append(f"the switch {self._job.switch_id} stops the job")
        if not self._job.workers:
            found.append("no agent serves the job")
        elif recurs and not any(each.reason == Why.SHADOW for each in self._history):
            found.append("no due time has reached an agent yet: wait for the next one")
        return found

    def _compare_live(self) -> list[Row]:
        """Return a row for each run of the old scheduler whose work Tenure also ran, or may have."""
        rows = []
        for at in self._starts:
            due = self._due_of(at)
            record = self._record(due) if due else None
            if record:
                if record.attempt:  # Tenure started a run too.
                    rows.append(Row(due, at, display.enum(record, "state"), "both schedulers ran it"))
                continue
            was_live = self._live_since_ms and (due or at) > self._live_since_ms
            if was_live and not self._never_due:
                # Tenure may have run it too: the history may have been trimmed, or the schedule changed since.
                rows.append(Row(due, at, NO_RECORD, "the old scheduler started it while the job was live"))
        return rows

    def _compare_shadow(self) -> list[Row]:
        """Return a row for each start of the old scheduler, and for each due time that it did not start."""
        rows = []
        paired = set()  # the due times that have a start
        unpaired_starts = []
        for at in self._starts:
            due = self._due_of(at)
            if due is None:
                unpaired_starts.append(at)
                continue
            outcome, problem = self._describe_outcome(due)
            if due in paired:
                problem = "the old scheduler started it again"
            rows.append(Row(due, at, outcome, problem))
            paired.add(due)

        due_times = self._list_due_times()

        # Pair each remaining start with its nearest due time if that is unpaired, even hours away. A wrong time zone
        # then shows as one difference instead of two.
        for at in unpaired_starts:
            due = min(self._adjacent_due_times(at), key=lambda each: abs(each - at), default=None)
            if due and due not in paired and abs(at - due) <= ZONE_APART_MAX_MS and not self._why_excluded(at):
                paired.add(due)
                outcome, _ = self._describe_outcome(due)
                rows.append(Row(due, at, outcome, self._why_apart(due, at)))
            else:
                why_not = self._why_excluded(at) or f"the schedule is: {self._schedule.brief()}"
                rows.append(Row(None, at, "not due", f"only the old scheduler, on a {self._weekday(at)}; {why_not}"))

        for due in due_times - paired:
            outcome, _ = self._describe_outcome(due)
            rows.append(Row(due, None, outcome, self._why_not_started(due)))
        return rows

    def _list_due_times(self) -> set[int]:
        """Return the due times for which the old scheduler's log should have a start."""
        # Ignore due times at the very end of the log, because their starts may not have been logged yet.
        due_times = self._schedule.due(self._span.since_ms - 1, self._span.until_ms - self._late_ms, DUE_TIMES_MAX + 1)
        if len(due_times) > DUE_TIMES_MAX:
            message = f"{self._job.name} is due more than {DUE_TIMES_MAX:,} times in the time that the file covers"
            raise FileError(message, todo="compare a shorter time, with --since")
        return set(due_times)

    def _adjacent_due_times(self, at: int) -> list[int]:
        return [due for due in (self._schedule.previous_at_or_before(at), self._schedule.next_after(at)) if due]

    def _due_of(self, at: int) -> int | None:
        """Return the due time that the start logged at ``at`` belongs to, or None if no due time is close enough.

        If two due times are close enough, choose the earlier one, because schedulers usually start late. Choose the
        later one only if the start is just before it.
        """
        near = [due for due in self._adjacent_due_times(at) if -self._span.tolerance_ms <= at - due <= self._late_ms]
        if not near:
            return None
        if len(near) == 1:
            return near[0]
        earlier, later = near
        # At most a tenth of the interval, so that the margin also suits jobs that are due every few seconds.
        margin_ms = min(EARLY_MS, (later - earlier) // 10)
        return later if later - at <= margin_ms else earlier

    def _record(self, due: int) -> job_pb2.Occurrence | None:
        """Return the history entry that covers a due time. One entry can cover consecutive missed occurrences."""
        place = bisect_left(self._history, due, key=lambda each: each.due_wall_ms)
        if place == len(self._history):
            return None
        found = self._history[place]
        first_due = found.first_due_wall_ms or found.due_wall_ms
        return found if first_due <= due else None

    def _describe_outcome(self, due: int) -> tuple[str, str]:
        """Describe what Tenure did at a due time. Return the description and the problem, if any."""
        record = self._record(due)
        if record is None:
            return "computed", ""  # The due time comes only from the schedule, not from the history.
        if record.reason == Why.SHADOW:
            return "reached an agent", ""
        state = display.enum(record, "state")
        if record.attempt:
            return state, "both schedulers ran it"
        if state == "pending" and times.now_ms() <= due + self._late_ms:
            return state, ""  # It can still start in time.
        why = describe(reasons.parse(record.reason)) or "it still waits for an agent"
        return state, f"Tenure would not have run it: {why}"

    def _why_excluded(self, at: int) -> str:
        """Return why the job's 'exclude', 'start' or 'end' rules out this time, or "" if none does."""
        spec = self._schedule.spec
        if self._schedule.exclusions.over(at) is not None:
            return "the job's 'exclude' leaves this time out"
        has_end = spec.end_ms > 0
        if at < spec.start_ms or (has_end and at >= spec.end_ms):
            return "this is outside the job's 'start' and 'end'"
        return ""

    def _why_apart(self, due: int, at: int) -> str:
        """Describe how far a start is from its due time, with the likely cause."""
        spec = self._schedule.spec
        message = f"the old scheduler was {rounded_duration(abs(at - due))} {'later' if at > due else 'earlier'}"
        if mark := clock_change_marks(self._schedule, due):
            return f"{message}, at a clock change ({mark}): see 'dst_policy'"
        if spec.interval_ms:
            return f"{message}; it counts the interval from another time: set 'anchor', or raise --tolerance"
        # Time zones differ by multiples of 15 minutes. Allow for a start that is slightly early or late on top of that.
        delay_in_other_zone_ms = (at - due + EARLY_MS) % ZONE_STEP_MS - EARLY_MS
        if delay_in_other_zone_ms <= self._span.tolerance_ms:
            return f"{message}; it may have another zone than {spec.zone}"
        return f"{message}, which is more than --tolerance"

    def _why_not_started(self, due: int) -> str:
        """Describe a due time at which the old scheduler did not start the job, with the likely cause."""
        if mark := clock_change_marks(self._schedule, due):
            return f"only Tenure, at a clock change ({mark}): see 'dst_policy'"
        if not self._starts:
            return "only Tenure; the file has no start under this name"
        if (day := self._weekday(due)) not in self._old_days:
            return f"only Tenure; the old scheduler never started it on a {day}"
        return "only Tenure; the old scheduler was down or busy, or has another schedule"

    def _weekday(self, at: int) -> str:
        return calendar.day_name[times.local_day(at, self._schedule.spec.zone).weekday()]
