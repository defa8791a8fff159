"""Which workers can run an occurrence: groups, demands and queues, as assignment.py defines them."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable
from itertools import chain
from typing import NamedTuple

import msgspec

from sidecar.core.coordination.sessions import Session
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.runs.backoff import AttemptKind
from sidecar.core.jobs.specification import Canary, Mode
from sidecar.core.jobs.turns import QueueTime
from sidecar.core.kernel.ordering import Key, unindex

Selector = tuple[tuple[str, tuple[str, ...]], ...]


class Head(NamedTuple):
    """The sort key of a ready occurrence."""

    negated_priority: int
    turn: QueueTime  # equals the queue time until ``Assignment._in_turn`` has looked it up
    queue_time: QueueTime
    ready_ms: int
    due_ms: int
    tenant: str
    job: str
    sequence: int
    budget: str


class Demand(msgspec.Struct, frozen=True, gc=False):
    """The requirements that an occurrence has of a worker."""

    selector: Selector
    canary: Canary | None  # the job's rollout
    needs_canary: bool
    limits: tuple[str, ...]  # the names of the shared limits
    needs_plain_keys: bool
    needs_paths: bool
    side: tuple[str, AttemptKind] | None = None  # the handler and the attempt kind of a side queue


IsCurrent = Callable[[Head, Demand], object]


class Queue:
    """A heap of heads, in which one entry stands for all heads of a budget. So a start sends them back in one move."""

    def __init__(self) -> None:
        self._heap: list[Head] = []
        self._budgets: dict[str, list[Head]] = {}  # a heap for each
        # Each budget's valid entry in ``_heap``. It may be too early, but is never too late.
        self._entry_of: dict[str, Head] = {}
        self._in_budgets = 0
        self._kept = 0  # the heads that the last rebuild has kept

    def push(self, head: Head) -> None:
        if head.budget:
            heapq.heappush(self._budgets.setdefault(head.budget, []), head)
            self._in_budgets += 1
            if head.budget in self._entry_of and self._entry_of[head.budget] <= head:
                return
            self._entry_of[head.budget] = head
        heapq.heappush(self._heap, head)

    def first(self, demand: Demand, is_current: IsCurrent, in_turn: Callable[[Head], Head]) -> Head | None:
        """Return the first valid head, and discard the stale entries before it."""
        while self._heap:
            entry = self._heap[0]
            if entry.budget and not self._refresh(entry, in_turn):
                continue
            if is_current(entry, demand):
                return entry
            self.pop()
        return None

    def _refresh(self, entry: Head, in_turn: Callable[[Head], Head]) -> bool:
        """Return whether the first entry is its budget's first head. Otherwise move it back, or remove it."""
        budget = entry.budget
        if self._entry_of.get(budget) != entry:
            heapq.heappop(self._heap)
        elif not self._budgets[budget]:
            del self._budgets[budget], self._entry_of[budget]
        elif (head := in_turn(self._budgets[budget][0])) != entry:
            self._entry_of[budget] = head
            heapq.heapreplace(self._heap, head)
        else:
            return True
        return False

    def pop(self) -> Head:
        """Remove the first head. The first entry must be up to date, as after ``first``."""
        if budget := self._heap[0].budget:
            self._in_budgets -= 1
        return heapq.heappop(self._budgets[budget] if budget else self._heap)

    def clear_stale(self, demand: Demand, is_current: IsCurrent, slack: int) -> None:
        """Rebuild the queue without its stale and duplicate entries, once it has doubled since the last rebuild."""
        if len(self._heap) - len(self._entry_of) + self._in_budgets > 2 * self._kept + slack:
            heads = chain((head for head in self._heap if not head.budget), *self._budgets.values())
            current = [head for head in dict.fromkeys(heads) if is_current(head, demand)]
            self._heap, self._budgets, self._entry_of, self._in_budgets = [], {}, {}, 0
            self._kept = len(current)
            for head in current:
                self.push(head)


# The sort key of a worker with a free slot: its load, the revision of its last assignment, and its session id. The
# worker with the smallest key gets the next run.
Free = tuple[int, int, str]
GroupKey = tuple[str, tuple[str, ...]]  # tenant, job names and prefixes


class Group:
    """The workers that serve the same jobs, and the occurrences that are queued for them."""

    __slots__ = ("free", "handlers", "key", "members", "patterns", "queues")

    def __init__(self, key: GroupKey) -> None:
        self.key = key
        self.handlers = dict.fromkeys(key[1])
        self.patterns = sorted((name for name in key[1] if name.endswith("*")), key=len, reverse=True)
        self.members: dict[str, None] = {}
        self.free: list[Free] = []
        self.queues: dict[Demand, Queue] = defaultdict(Queue)

    def handler_of(self, job: str) -> str:
        """Return the name or pattern under which the group serves a job. Clients choose the handler in the same way."""
        if job in self.handlers:
            return job
        return next(pattern for pattern in self.patterns if job.startswith(pattern[:-1]))


class Groups:
    """All groups, indexed by the job names and prefixes that they serve."""

    def __init__(self) -> None:
        self.table: dict[GroupKey, Group] = {}
        self._exact: dict[Key, dict[GroupKey, Group]] = {}
        self._prefix: dict[Key, dict[GroupKey, Group]] = {}
        # For each tenant, how many job name prefixes of each length its workers serve.
        self._lengths: dict[str, dict[int, int]] = {}

    def add(self, key: GroupKey) -> Group:
        group = self.table[key] = Group(key)
        tenant, patterns = key
        for pattern in patterns:
            if pattern.endswith("*"):
                prefix = pattern[:-1]
                self._prefix.setdefault((tenant, prefix), {})[key] = group
                # Count the prefixes of each length, so that a lookup tries only these lengths of a job's name.
                lengths = self._lengths.setdefault(tenant, {})
                lengths[len(prefix)] = lengths.get(len(prefix), 0) + 1
            else:
                self._exact.setdefault((tenant, pattern), {})[key] = group
        return group

    def remove(self, key: GroupKey) -> None:
        del self.table[key]
        tenant, patterns = key
        for pattern in patterns:
            if pattern.endswith("*"):
                prefix = pattern[:-1]
                unindex(self._prefix, (tenant, prefix), key)
                self._drop_length(tenant, len(prefix))
            else:
                unindex(self._exact, (tenant, pattern), key)

    def _drop_length(self, tenant: str, length: int) -> None:
        """Count one prefix of this length less, so that ``serving`` tries only the lengths that are in use."""
        lengths = self._lengths[tenant]
        lengths[length] -= 1
        if not lengths[length]:
            del lengths[length]
            if not lengths:
                del self._lengths[tenant]

    def with_handler(self, tenant: str, handler: str) -> list[Group]:
        """Return the groups that serve exactly this name or pattern."""
        index = self._prefix if handler.endswith("*") else self._exact
        return list(index.get((tenant, handler.removesuffix("*")), {}).values())

    def serving(self, tenant: str, job: str) -> list[Group]:
        """Return the groups that serve a job, by its exact name or by a prefix of it."""
        found: dict[GroupKey, Group] = dict(self._exact.get((tenant, job), ()))
        for length in self._lengths.get(tenant, ()):
            if length <= len(job):
                found.update(self._prefix.get((tenant, job[:length]), ()))
        return list(found.values())


def needed_limits(job: Job) -> tuple[str, ...]:
    """Return the shared limits that the job's runs use. A shadow job uses none, because it never runs."""
    return () if job.spec.limits and job.spec.mode is Mode.SHADOW else job.spec.limits


def demand_of(job: Job, canary: bool, plain_keys: bool = False, paths: bool = False) -> Demand:
    return Demand(job.spec.selector, job.spec.canary, canary, needed_limits(job), plain_keys, paths)


def fits(session: Session, demand: Demand) -> bool:
    """Return whether the session matches the job's selector and its canary requirement.

    If the job has a canary rollout, canary occurrences need a canary worker, and the others need a non-canary worker.
    """
    if demand.canary is not None:
        is_canary = (demand.canary.label, demand.canary.value) in session.labels
        if is_canary != demand.needs_canary:
            return False
    return not demand.selector or matches_selector(session, demand.selector)


def matches_selector(session: Session, selector: Selector) -> bool:
    return all(attribute_of(session, key) in values for key, values in selector)


def attribute_of(session: Session, key: str) -> str | None:
    """Return the session's field or label that a selector's key refers to, or None."""
    if key in ("agent", "version", "host"):
        value: str = getattr(session, key)
        return value
    return next((value for label, value in session.labels if label == key), None)
