"""Groups the jobs that need attention by cause, so that one outage is one row however many jobs it affects."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Generator, Iterable
from hashlib import blake2b
from typing import NamedTuple

from tenure.v1 import job_pb2, overview_pb2
from tenure.v1.job_pb2 import DOUBT_CAUSE_LEFT_PATH
from tenure.v1.overview_pb2 import JobCause

from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.services.diagnoses.health import JobHealth
from sidecar.services.overview.sentences import state_headline, state_problem
from sidecar.services.translate.excerpts import excerpt_of
from sidecar.story.doubts import ask_group
from sidecar.story.path_holds import OF_ONE_CALL
from sidecar.text.brief_errors import brief_error, error_with_remedy, shorten
from sidecar.text.frozen.stored import cut_command, without_advice

GROUPS_MAX = 20
NAMES_MAX = 3
PROBLEMS_STEP = 200
# Only the start of each error is used to group jobs, so that long errors do not slow down a scan.
ERROR_SCAN_MAX = 600
SIGNATURE_MAX = 200

# Matches the parts of an error that differ between otherwise equal errors: email addresses, words with a digit, long
# hexadecimal words, and ids such as req_aBcDeFgHiJ.
_VARIABLE = re.compile(
    r"(?<![\w-])(?:[\w.+-]{1,64}@[\w.-]+|[\w-]*\d[\w-]*|[a-f]{8,}\b|[a-z]+_(?=[a-z]*[A-Z])[A-Za-z]{8,}\b)"
)
_SEVERAL = re.compile(r"#(?:[.,:/ ]+#)+")
# A group id is a keyed hash of the group's cause, which can include an error. Viewers may not read errors. With a plain
# hash, a viewer could guess an error and check the guess against the id.
_ID_KEY = os.urandom(16)

_RETRYABLE = (JobCause.JOB_CAUSE_HELD, JobCause.JOB_CAUSE_FAILED, JobCause.JOB_CAUSE_MISSED)


class Group(NamedTuple):
    """The jobs of one tenant that need attention for the same cause, sorted by name."""

    group_id: str
    members: list[JobHealth]

    @property
    def tenant(self) -> str:
        return self.members[0].job.tenant

    def message(self, example: overview_pb2.JobSummary, place: str = "", *, lone_tenant: bool) -> overview_pb2.JobGroup:
        """Build the group's message. ``place`` is a clause that names the replica on which all failures were."""
        first = self.members[0]
        names = [health.job.name for health in self.members]
        message = overview_pb2.JobGroup(
            group_id=self.group_id,
            count=len(names),
            sentence=state_problem(self.members, place, lone_tenant=lone_tenant),
            example=example,
            names=names[:NAMES_MAX],
            job_prefix=os.path.commonprefix(names),  # noqa: RUF071 (these are not paths)
            since_wall_ms=min((health.since_ms for health in self.members if health.since_ms), default=0),
            owners=len({health.job.spec.owner for health in self.members}),
            occurrences=sum(health.occurrences for health in self.members),
            example_error=shorten(cut_command(without_advice(first.error), "…")),
            brief_error=brief_error(without_advice(first.error)),
            headline=state_headline(self.members, place),
        )
        message.example.explanation += place
        if first.doubt is not None:
            message.example_error = error_with_remedy(without_advice(first.error))
            detail = excerpt_of(first.effect_detail.encode())
            # A payload is enough for one example among many.
            if not example.payload_excerpt or (message.occurrences == 1 and detail not in example.payload_excerpt):
                message.example_detail = detail
            message.doubt.function = first.doubt.function
            message.doubt.cause = first.doubt.cause
            if first.doubt.cause in OF_ONE_CALL:
                message.doubt.cause = DOUBT_CAUSE_LEFT_PATH
                message.doubt.call_hold = first.doubt.cause
            message.question.CopyFrom(ask_group(first.doubt.cause, first.doubt.function))

        is_hold_without_retry = first.cause == JobCause.JOB_CAUSE_HELD and not example.can_retry
        state = _retry_state(first)
        if state is not None and not is_hold_without_retry:
            self._add_group_retry(message, state)

        if first.shortage is not None or first.cause == JobCause.JOB_CAUSE_BUDGET_MISSING:
            message.budget = first.detail  # For these causes, the detail is the budget's name.
            message.fleet_budget = first.shortage is not None and not first.shortage.budget.tenant
        return message

    def _add_group_retry(self, message: overview_pb2.JobGroup, state: OccurrenceState) -> None:
        """Add the states of the occurrences to retry."""
        message.retry_state = job_pb2.OccurrenceState.ValueType(state)
        trigger_states = {row.state for health in self.members for row in health.failed_triggers.examples}
        states = sorted({state, *trigger_states})
        message.retry_states.extend(job_pb2.OccurrenceState.ValueType(each) for each in states)


def group_by_cause(problems: Iterable[JobHealth]) -> Generator[None, None, list[Group]]:
    """Group the problems of one tenant's jobs. Yield whenever other work should get a turn."""
    # A job can fit several groups (see ``_keys``). It joins the one with the most candidates.
    candidates = []
    for health in sorted(problems, key=lambda each: each.job.name):
        candidates.append((health, _keys(health)))
        if not len(candidates) % PROBLEMS_STEP:
            yield
    sizes = Counter(key for _, keys in candidates for key in keys)
    groups: dict[tuple[object, ...], Group] = {}
    for number, (health, keys) in enumerate(candidates, 1):
        key = max(keys, key=sizes.__getitem__)
        if key not in groups:
            groups[key] = Group(blake2b(repr(key).encode(), key=_ID_KEY, digest_size=8).hexdigest(), [])
        groups[key].members.append(health)
        if not number % PROBLEMS_STEP:
            yield
    return list(groups.values())


def most_important(groups: Iterable[Group]) -> list[Group]:
    """Return the groups to show.

    Only GROUPS_MAX groups are shown, so they are picked from each kind of cause in turn. Otherwise thousands of groups
    for distinct errors could push out the only group for another cause, such as a missing budget.
    """
    largest_first = sorted(groups, key=lambda group: -len(group.members))
    counts: Counter[int] = Counter()
    turns = {}  # The largest group of each cause has turn 1, the next has turn 2, and so on.
    for group in largest_first:
        cause = group.members[0].cause
        counts[cause] += 1
        # All exhausted budgets share one row, so further ones get only the places that are left.
        is_extra = cause == JobCause.JOB_CAUSE_BUDGET_EXHAUSTED and counts[cause] > 1
        turns[group.group_id] = (is_extra, counts[cause])
    shown = sorted(largest_first, key=lambda group: turns[group.group_id])[:GROUPS_MAX]
    return sorted(shown, key=_api_order)


def _api_order(group: Group) -> tuple[bool, int, int, str]:
    """Keep the released order of ``groups``, with exhausted budgets first. The list of problems moves them down."""
    first = group.members[0]
    return first.cause != JobCause.JOB_CAUSE_BUDGET_EXHAUSTED, first.cause, -len(group.members), first.name


def error_signature(error: str) -> str:
    """Return the error with its ids and numbers replaced by ``#``."""
    return _SEVERAL.sub("#", _VARIABLE.sub("#", error[:ERROR_SCAN_MAX]))[:SIGNATURE_MAX]


def _keys(health: JobHealth) -> list[tuple[object, ...]]:
    """Return the keys of the groups that a job could join.

    If the job's error contains the job's name, there are two keys. One key masks the name, to match jobs whose
    errors differ only in their own names. The other keeps the name, in case it is just an ordinary word in the error.
    """
    job = health.job
    state = _retry_state(health)
    failed = health.cause == JobCause.JOB_CAUSE_FAILED or state is OccurrenceState.FAILED
    error = health.about.error[:ERROR_SCAN_MAX] if failed and health.about is not None else ""
    without_name = error.replace(job.name, "0")  # The signature masks a word with a digit.
    variants = dict.fromkeys((error, without_name))
    signatures = dict.fromkeys(map(error_signature, variants))
    budget = None if health.shortage is None else health.shortage.budget.key
    cause = (job.tenant, health.condition, health.cause, health.detail, budget, state, any(health.stopped))
    return [(*cause, each) for each in signatures]


def _retry_state(health: JobHealth) -> OccurrenceState | None:
    """Return the state of the occurrences to retry for this problem, or None if a retry does not apply."""
    if health.about is None or health.cause not in _RETRYABLE or health.killed:
        return None
    return health.about.state
