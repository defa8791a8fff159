"""Which workers can run an occurrence: groups and demands, as assignment.py defines them."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from sidecar.core.coordination.sessions import Session
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.runs.backoff import AttemptKind
from sidecar.core.jobs.specification import Canary, Mode
from sidecar.core.kernel.ordering import Key, unindex

Selector = tuple[tuple[str, tuple[str, ...]], ...]


class Head(NamedTuple):
    """The sort key of a ready occurrence."""

    negated_priority: int
    queue_time: tuple[int, int]
    ready_ms: int
    due_ms: int
    tenant: str
    job: str
    sequence: int


class Demand(msgspec.Struct, frozen=True, gc=False):
    """The requirements that an occurrence has of a worker."""

    selector: Selector
    canary: Canary | None  # the job's rollout
    needs_canary: bool
    limits: tuple[str, ...]  # the names of the shared limits
    needs_plain_keys: bool
    needs_paths: bool
    side: tuple[str, AttemptKind] | None = None  # the handler and the attempt kind of a side queue


# The sort key of a worker with a free slot: its load, the revision of its last assignment, and its session id. The
# worker with the smallest key gets the next run.
Free = tuple[int, int, str]
GroupKey = tuple[str, tuple[str, ...]]  # tenant, job names and prefixes


class Group:
    """The workers that serve the same jobs, and the occurrences that are queued for them."""

    __slots__ = ("free", "handlers", "key", "members", "patterns", "queues", "queues_max")

    def __init__(self, key: GroupKey) -> None:
        self.key = key
        self.handlers = dict.fromkeys(key[1])
        self.patterns = sorted((name for name in key[1] if name.endswith("*")), key=len, reverse=True)
        self.members: dict[str, None] = {}
        self.free: list[Free] = []
        self.queues: dict[Demand, list[Head]] = {}
        # When a queue grows to its length in this dict, the stale entries are removed from that queue.
        self.queues_max: dict[Demand, int] = {}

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
    limits: tuple[str, ...] = job.spec.limits
    return () if limits and job.spec.mode is Mode.SHADOW else limits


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
