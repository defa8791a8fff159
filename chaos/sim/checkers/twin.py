"""Checks that a machine which is restored from a snapshot at any entry behaves like one that never stopped.

Use
  * ``twins = Twins(machine)`` follows one live machine. Make a new one if its state changes outside the log, as by
    ``restore`` or ``mark_restored``.
  * ``twins.follow(stamp, request, result, events)`` comes after each apply. It costs one apply for each twin. It
    compares results and events, and looks for work that could have started.
  * ``twins.compare()`` compares the state and the derived data. Its cost grows with the state.
  * ``twins.restart()`` adds a twin from a new snapshot, compares all, and drops the oldest. This costs the most.
  * Each raises ``Divergence``, and drops all twins, so that the caller can continue.

Rules
  * Every attribute of every part is compared, and a dict also by its order. The tables below list the exceptions.
  * A dict in ``UNORDERED`` is reversed in the twin. If its order decides something after all, the twin diverges.
  * Old feature levels keep their faults (sidecar/core/legacy). There, a twin gets the live machine's order of a dict in
    ``ORDERED_BEFORE``, and no twin is kept while such a fault may have left work unstarted. All else is checked.

Adding an index
  * Update it where its table stores and removes a row, and let the constructor use the same code. Set any "changed"
    mark there too, not in the callers.
  * If a load gives a dict another order, sort it wherever that could decide something, and list it in ``UNORDERED``.
  * A read or a dry run happens on one node, so it must change nothing that a command uses.
  * Even the fix of such a fault needs a feature level, or an old log replays differently and loses acknowledged writes.

Terms
  * A *label* names an attribute as ``Class.attribute``. Each ``[]`` after it stands for the values of a container.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from functools import cache
from types import FunctionType, MethodType, NoneType
from typing import Any

import msgspec

from chaos.sim.checkers.backoff import is_backing_off
from sidecar.core.commands import Command, Request, Stamp, SwitchMode
from sidecar.core.coordination import tenants
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.limits.start_rate import StartRate
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, row_key
from sidecar.core.jobs.runs.assignment import Assignment
from sidecar.core.jobs.runs.groups import demand_of, fits, needed_limits
from sidecar.core.jobs.runs.rows import Worker
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.deadlines import Deadlines
from sidecar.core.kernel.events import Event
from sidecar.core.kernel.identity import CLUSTER_ACTOR
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Sorted, SortedKeys
from sidecar.core.kernel.results import Result
from sidecar.core.machine import Machine

NOT_COMPARED = {
    "Context._parts": "the parts are compared one by one",
    "Context._overriding": "it is a cache of ``_parts``",
    "Context.nodes_served": "it describes this process, and no command reads it",
    "ElectionIndex.turned_away": "a load recalls only the holders, and no command reads it",
    "Agenda._kinds": "it holds only callbacks",
    "EventHistory._recent": "it is trimmed in batches, and the digest covers the events that count",
    "EventHistory._start": "it is a position in ``_recent``",
    "Capacities._pools": "it is a cache that no command reads",
    "Capacities._totals": "it is a cache that no command reads",
    "Occurrences.trimmed": "it is a cache that no command reads",
    "Occurrences.changed": "a load marks every job, and ``find_startable`` shows a missing mark",
    "SharedLimits.opened": "``find_startable`` shows a missing mark",
    "Jobs._settled_max_ms": "it is an upper bound, which only saves a search",
    "Leases._hold_ends": "it is a cache that is built on demand",
    "Runs._by_key": "it is a cache that is built on demand",
    "Backoff._likely_witness": "it only orders a search for any witness",
    "Tenants._ranks": "a load renumbers the ranks, and the digest covers their order",
    "Tenants._last_rank": "it numbers the ranks",
    "LimitQueues._arrivals": "it numbers the requests, and the digest covers their order",
    "LimitQueues._entries": "a load renumbers the requests",
    "LimitQueues._queues": "a load renumbers the requests, and events show the order of their grants",
    "JobRecords._slice_ms": "it counts only while records await their sealing, and the agenda then shows it",
    "SealedRows.latest": "it is an index of this node's unwritten rows, and each result of a command depends on it",
    "SealedRows.erased": "it only hastens this node's next snapshot",
    "SealedRows._fetched": "it is a cache of this node's database",
    "SealedRows._excused_bytes": "it only paces this node's applies",
    "SealedRows._fetched_bytes": "it is the size of that cache",
    "SealedRows._wanted": "it describes this node's reads",
    "SealedRows._wanted_ms": "it describes this node's reads",
    "SealedRows._reading": "it describes this node's reads",
    "Coverage._level": "it may lag, except at the one upgrade that it detects",
}
# The attributes that a restart does change without a feature.
COMPARED_SINCE = {"CallLog._ranked": Feature.RESOLVED_CALLS, "_Calls.rank": Feature.RESOLVED_CALLS}

# The dicts whose order decides nothing.
UNORDERED = {
    # They are only looked up by key.
    "Actions.by_approval", "Alerts._by_source", "Alerts._members", "Audit._partitions", "Audit._used",
    "Budgets._reserved", "CallLog._ranked", "Claims._by_scope", "Claims._scopes", "Definitions._of_session",
    "EventHistory.used", "JobIndex.ready", "Leases._waits", "Leases.held", "LimitQueues._waiting",
    "Notifications._repeated", "Occurrences._ending_requests", "Occurrences._expiries_of", "HistoryOrder.shelves",
    "Occurrences.approval_order", "Occurrences.by_approval", "Occurrences.open", "JobRecords._decorated",
    "JobRecords._decorated[]", "JobRecords._doubts", "JobRecords._effects", "JobRecords._path_holds",
    "JobRecords._running", "JobRecords._of_job",
    "JobRecords.retained", "Requests._operations", "Requests._tenant_of", "Requests.used", "RunCosts._of_occurrence",
    "RunCosts._rankings", "Runs._by_job", "ScopeIndex._borrowers", "ScopeIndex._borrowers[]", "ScopeIndex._by_scope",
    "ScopeIndex._scopes", "SharedLimits._runs", "StepSpace._by_age", "StepSpace._cohorts", "StepSpace._sizes",
    "Switches._active", "Switches._kills", "Workers._busy", "Workers.outdated",
    "Turns._jobs", "Elections._by_tenant", "Backoff.served", "Usage.evictable", "SpentEffects._unspent",
    "Budgets._spent_from", "Coverage._terms", "References._names", "References._users", "Notifications._by_topic",
    "Occurrences._attached", "Requests._quoting", "Family._failures",
    "SealedScopes._by_name", "SealedScopes._by_name[]", "EffectSpace._of_jobs",
    "GroupQueues.active", "GroupQueues.queues", "Occurrences._undone_by_restore",
    # Commands sort or count their entries, or take an extreme without ties.
    "Backlog.groups", "CallLog._used", "Claims._by_scope[]", "Definitions._waiting", "EventHistory._evicted",
    "EventHistory._older", "JobIndex.counted", "JobIndex.special", "Leases._queues", "Leases.held[]",
    "LimitQueues._wakes_ms", "Occurrences.budget_waiters", "Occurrences.budget_waiters[]", "JobRecords._doubts[]",
    "JobRecords._path_holds[]", "JobRecords._running[]", "RunCosts._retired", "RunCosts._unconfirmed[][]",
    "RunCosts.unsettled", "ScopeIndex._by_scope[]", "StepSpace._by_size", "Usage.used",
    "Level10Results._results", "Level10Results._hourly_bytes", "SpentEffects._succeeded",
    "LongHistories._bytes", "LongHistories._rows", "Usage.extra", "References._users[]",
    "Occurrences.shortenings", "Usage.in_history", "Usage.over_quota", "StepSpace.in_history", "StepSpace._held",
    "Elections.families", "Elections.replaceable", "Elections.checkpoint_bytes", "Family.tokens", "Family.leads",
    "Family.standbys", "Leases.transfers", "Leases._other_waits",
    # Commands treat each entry independently of the others, and emit no event for it.
    "Definitions._of_session[]", "Notifications._repeated[]", "JobRecords._effects[]", "Budgets._spent_from[]",
    "Notifications._by_topic[]",
    # Commands ask only whether any entry meets a condition, or for the latest time among those that do.
    "ReplicaHealth.healthy", "ReplicaHealth.healthy[]", "ReplicaHealth.failing", "ReplicaHealth.failing[]",
    "ElectionIndex.troubles[]",
    # Only reads iterate over them.
    "JobRecords.trigger_keys", "JobRecords.trigger_keys[]", "ElectionIndex.led_counts", "ElectionIndex.troubles",
    "ElectionIndex.troubles[][]", "KeyAlerts._doubts", "KeyAlerts._doubts[]",
    "Actions._open", "Alerts.by_target", "JobIndex.undone", "Jobs._due_of", "Jobs.expected", "Notifications.outboxes",
    "Occurrences.by_job", "RunCosts._unconfirmed", "RunCosts._unconfirmed[]", "Runs.by_session", "Runs.by_tenant",
}  # fmt: skip
# The dicts whose order does decide something without a feature.
ORDERED_BEFORE = {"JobIndex.counted": Feature.ORDERED_TRIMS}
# The dicts that keep a key whose value has become empty or 0, which means the same as no key.
KEEP_EMPTY = {
    "Definitions._of_session", "EventHistory.used", "JobIndex.counted", "JobIndex.undone", "LimitQueues._waiting",
    "Occurrences._expiries_of", "Requests.used", "RunCosts.unsettled",
}  # fmt: skip


def _pending_deadlines(heap: Deadlines[Any]) -> list[tuple[Any, int]]:
    """Return each key with the time at which it fires. A limit's timer only sets a mark, and can be left over."""
    found = ((key, at_ms, heap._due_ms(key)) for at_ms, key in heap._armed.values() if key[0] is not Rank.LIMIT_OPENS)
    return sorted((key, max(at_ms, due_ms)) for key, at_ms, due_ms in found if due_ms is not None)


# What to compare of the structures whose layout depends on their past: chunks, and heaps with stale entries.
_CONTENTS: dict[type, Callable[[Any], object]] = {
    Sorted: list,
    SortedKeys: list,
    Deadlines: _pending_deadlines,
    # ``find_startable`` checks the queues. A group without members is a cache for sessions that poll.
    Assignment: lambda each: {key: set(group.members) for key, group in each.groups.table.items() if group.members},
    FunctionType: lambda function: function.__name__,
    MethodType: lambda method: method.__name__,
}
_SHOWN_MAX = 600


class Divergence(AssertionError):
    """A restart would change what the machine does."""


class Twins:
    def __init__(self, machine: Machine, twins_max: int = 2) -> None:
        self.machine = machine
        self._twins_max = twins_max
        self._twins: list[Machine] = []

    def follow(self, stamp: Stamp, request: Request[Command], result: Result, events: Sequence[Event]) -> None:
        """Apply to the twins the request that the live machine has just applied."""
        with self._checking(f"after {type(request.command).__name__}"):
            if _has_frozen_fault(self.machine):
                self._twins.clear()
                return
            for row in find_startable(self.machine):
                raise Divergence(f"{row_key(row)} could start, but waits")
            for twin in self._twins:
                twin_result, twin_events = twin.apply(stamp, request)
                _expect_equal("the result", result, twin_result)
                _expect_equal("the list of events", list(events), list(twin_events))

    def restart(self) -> None:
        if not _has_frozen_fault(self.machine):
            self._twins.append(restored(self.machine))
        self.compare()
        del self._twins[: -self._twins_max]

    def compare(self) -> None:
        machine = self.machine
        digest = machine.digest()
        with self._checking("in a comparison"):
            for twin in self._twins:
                _Walk(machine.level).compare("parts", machine._parts, twin._parts)
                _expect_equal("the digest", digest, twin.digest())
                # The leftover timer of a limit or a side queue costs only a tick.
                has_side_queues = any(each._workers.assignment.side_queues for each in (machine, twin))
                if not machine._context.part(SharedLimits).table and not has_side_queues:
                    _expect_equal("the next deadline", machine.next_deadline_ms(), twin.next_deadline_ms())

    @contextmanager
    def _checking(self, when: str) -> Iterator[None]:
        try:
            yield
        except Divergence as error:
            self._twins.clear()
            raise Divergence(f"{when} at revision {self.machine.revision}: {error}") from None


def restored(machine: Machine) -> Machine:
    """Return a new machine that has loaded a snapshot of this one."""
    twin = Machine()
    twin.restore(b"".join(machine.capture().encode()))
    return twin


# ---- derived data ----------------------------------------------------------------------------------------------------


class _Walk:
    """One comparison of all that two machines hold. It also reorders the twin's dicts in ``UNORDERED``."""

    def __init__(self, level: int) -> None:
        self._level = level
        self._seen: set[int] = set()

    def compare(self, label: str, live: Any, twin: Any) -> None:
        kind: type = type(live)
        if _is_plain(kind) or twin is None:
            _expect_equal(label, live, twin)
        elif kind in _CONTENTS:
            _expect_equal(label, _CONTENTS[kind](live), _CONTENTS[kind](twin))
        elif id(live) not in self._seen:
            self._seen.add(id(live))
            if isinstance(live, dict):
                self._compare_dicts(label, live, twin)
            elif isinstance(live, list | deque):
                self._compare_values(label, live, twin)
            else:
                self._compare_attributes(live, twin)

    def _compare_attributes(self, live: Any, twin: Any) -> None:
        for name in getattr(live, "__dict__", None) or live.__slots__:
            value = getattr(live, name)
            if id(value) in self._seen:  # Most attributes refer to other parts.
                continue
            other = getattr(twin, name)
            if value is other or (not value and value == other):  # Most others are constants, or empty.
                continue
            label = f"{type(live).__name__}.{name}"
            if label not in NOT_COMPARED and self._level >= COMPARED_SINCE.get(label, 0):
                self.compare(label, value, other)

    def _compare_values(self, label: str, live: Sequence[Any], twin: Sequence[Any]) -> None:
        if len(live) != len(twin) or all(map(_is_plain, set(map(type, live)))):
            _expect_equal(label, live, twin)
            return
        for pair in zip(live, twin, strict=True):
            self.compare(f"{label}[]", *pair)

    def _compare_dicts(self, label: str, live: dict[Any, Any], twin: dict[Any, Any]) -> None:
        keys = list(filter(live.get, live) if label in KEEP_EMPTY else live)
        twin_keys = list(filter(twin.get, twin) if label in KEEP_EMPTY else twin)
        if keys != twin_keys:
            _expect_equal(f"the keys of {label}", set(keys) - set(twin_keys), set(twin_keys) - set(keys))
        if self._level < ORDERED_BEFORE.get(label, 0):
            for key, value in live.items():
                twin[key] = twin.pop(key, type(value)())
        elif label in UNORDERED:
            for key in reversed(keys):
                twin[key] = twin.pop(key)
        else:
            _expect_equal(f"the order of {label}", keys, twin_keys)
        self._compare_values(label, [live[key] for key in keys], [twin[key] for key in keys])


@cache
def _is_plain(kind: type) -> bool:
    """Return whether ``==`` sees all that a value of this type holds."""
    return issubclass(kind, int | str | bytes | tuple | Enum | msgspec.Struct | NoneType)


def _expect_equal(what: str, live: object, twin: object) -> None:
    if live == twin:
        return
    if isinstance(live, list) and isinstance(twin, list):  # Show only the first difference.
        live, twin = next((pair for pair in zip(live, twin, strict=False) if pair[0] != pair[1]), (live, twin))
    raise Divergence(f"a restart changes {what} from {live!r:.{_SHOWN_MAX}} to {twin!r:.{_SHOWN_MAX}}")


# ---- work that could start -------------------------------------------------------------------------------------------


def find_startable(machine: Machine) -> list[Occurrence]:
    """Return the occurrences that a free worker could start. This uses neither the marks nor the queues of changes."""
    matched = [row for row in list_unblocked(machine) if _has_free_worker(machine, row)]
    rate = machine._context.part(StartRate)
    # All wait behind an occurrence that the start rate holds back, and the machine then asks for a tick.
    if machine._starts.held_back and any(not rate.allowance(row.tenant) for row in matched):
        return []
    return matched


def list_unblocked(machine: Machine) -> Iterator[Occurrence]:
    """Yield the first occurrence of each lane, if the switches and its job's concurrency limit let it start."""
    occurrences = machine._occurrences
    for key in occurrences.ready_order:
        index = occurrences.by_job[key]
        for positions in index.ready.values():
            _, _, due_ms, sequence = positions[0]
            row = occurrences.table[(*key, due_ms, sequence)]
            if occurrences.may_start(index, row):
                yield row


def _has_free_worker(machine: Machine, row: Occurrence) -> bool:
    job = machine._jobs.table[row.tenant, row.job]
    if machine._context.part(SharedLimits).blocking_limit(row.tenant, needed_limits(job)) is not None:
        return False
    for session, worker in machine._workers.table.items():
        if _serves(worker, row) and machine._sessions.can_be_given_work(session):
            busy = sum(not run.claimed for run in machine._runs.of_session(session))
            is_free = busy < worker.slots and not is_backing_off(machine, session, row)
            if is_free and fits(machine._sessions.table[session], demand_of(job, row.canary)):
                return True
    return False


def _serves(worker: Worker, row: Occurrence) -> bool:
    is_too_old = (row.needs_plain_keys and not worker.plain_keys) or (row.needs_paths and not worker.follows_paths)
    if is_too_old or worker.tenant != row.tenant:
        return False
    return any(row.job.startswith(name[:-1]) if name.endswith("*") else row.job == name for name in worker.jobs)


def _has_frozen_fault(machine: Machine) -> bool:
    """Return whether the last apply may have left work unstarted, in a way that legacy/level_5.py describes."""
    if machine.level >= Feature.PROMPT_STARTS:
        return False
    if machine._starts.held_back:
        actors = [row.actor for row in machine._switches.table.values() if row.set_ms == machine.stamp.cluster_ms]
        if CLUSTER_ACTOR in actors or len(machine._context.part(tenants.Tenants)._ranks) >= tenants.RANKS_MAX:
            return True
    if machine.level < Feature.SWEEPS:
        return False
    for row in list_unblocked(machine):
        switch = machine.effective_switch(row.tenant, row.job)
        if row.state is OccurrenceState.RETRYING and switch is not None and switch.mode is SwitchMode.DRAIN:
            return True
    return False
