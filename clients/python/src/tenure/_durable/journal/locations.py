"""Follows each task of a handler from call to call, so that identical steps return to the tasks that made them.

A task's place is the call that it finished last. A new task has not finished any, so its place is that of its parent
plus a digest of its own plain arguments. A place only breaks ties (journal.py), and is no part of any key.
"""

from __future__ import annotations

import asyncio
import functools
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from types import NoneType
from typing import Any
from uuid import UUID
from weakref import ref

from tenure._base.runtime.host_process.inspection import task_arguments
from tenure._durable.calls import call_id
from tenure._durable.journal.handling import list_handled, list_handled_in_task
from tenure._inspection.identity.arguments import name_mapped_row, stored_fields
from tenure._jobs.origins import Origin, current_location
from tenure._jobs.proxies import is_proxy

# Tasks often share a large argument, so only the start of each one counts.
ITEMS_MAX = 12
TEXT_MAX = 200
DEPTH_MAX = 3
SAMPLED_AS_TEXT = (str, int, UUID)
NEVER_SAMPLED = frozenset({NoneType, float, list, set})


@dataclass(eq=False, slots=True, repr=False)
class TaskLocation:
    """A task's present place, linked to its earlier ones."""

    place: str
    task: str  # the digests of this task and of those that started it, outermost first
    owner: ref[object] | None  # the asyncio task, or None in a thread
    before: TaskLocation | None = None
    is_retry: bool = False  # True after a call that an earlier attempt saw fail
    submitters: tuple[int, ...] = ()  # the ids of the threads that gave this task and its parents to pools
    lineage: tuple[object, ...] = (None,)  # like ``task``, but it also differs between tasks with equal arguments
    starters: tuple[ref[object] | None, ...] = ()  # the owners of the locations that have started this one
    handled: tuple[object, ...] = ()  # the errors in whose `except` blocks it was given to a pool
    submitted: Counter[str] | None = None

    @property
    def predecessor(self) -> str:
        """The label of the last call, of this task or of the one that started it."""
        return self.place.partition("/")[0]

    def walk_back(self) -> Iterator[TaskLocation]:
        each: TaskLocation | None = self
        while each is not None:
            yield each
            each = each.before

    def list_inherited(self) -> list[object]:
        """Return the errors that were or are being handled where this task was started."""
        inherited = list(self.handled)
        for task in filter(None, (*self.starters, self.owner)):
            inherited += list_handled_in_task(task())
        return inherited

    def advance(self, place: str, *, is_retry: bool = False) -> TaskLocation:
        """Return the location of the same task after one more call."""
        descent = self.submitters, self.lineage, self.starters, self.handled
        return TaskLocation(place, self.task, self.owner, self, self.is_retry or is_retry, *descent)

    def branch(self, name: str, owner: ref[object] | None) -> TaskLocation:
        """Return the location of a new task or thread that starts here."""
        descent = (), (*self.lineage, object()), (*self.starters, self.owner), self.handled
        return TaskLocation(f"{self.place}/{name}", f"{self.task}{name}/", owner, self, self.is_retry, *descent)

    def for_pool(self, arguments: Sequence[object], submitter: int | None) -> TaskLocation:
        """Return the location of a function that is submitted to a thread pool.

        Threads reach their first calls in any order, so equal submissions are numbered here.
        """
        name = _digest(arguments)
        if self.submitted is None:
            self.submitted = Counter()
        self.submitted[name] += 1
        branch = self.branch(f"{name}-{self.submitted[name]}", owner=None)
        branch.handled += tuple(list_handled(sys.exception()))
        if submitter is not None:  # order.py has to know which threads wait.
            branch.submitters = (*self.submitters, submitter)
        return branch


def _convert(origin: Origin) -> TaskLocation:
    """Return the one location that starts at an origin."""
    with origin.lock:
        if origin.location is None and origin.parent is not None:
            origin.location = _convert(origin.parent).for_pool(origin.arguments, origin.submitter)
        location = origin.location = origin.location or TaskLocation(place="", task="", owner=origin.task)
    return location


def find_location() -> TaskLocation:
    """Return the location of the calling task. A new task has inherited that of its parent, and gets its own here."""
    location: TaskLocation | Origin = current_location.get() or TaskLocation(place="", task="", owner=None)
    if isinstance(location, Origin):
        location = _convert(location)
        current_location.set(location)
    task = _current_task()
    if task is None:
        return location
    is_inherited = location.owner is None or location.owner() is not task
    if is_inherited:
        location = location.branch(_digest(task_arguments(task)), ref(task))
        current_location.set(location)
    return location


def _current_task() -> asyncio.Task[object] | None:
    return asyncio.current_task() if asyncio._get_running_loop() is not None else None


def _digest(arguments: Sequence[object]) -> str:
    with suppress(Exception):  # The user's objects can raise anything, and other threads can change them.
        return call_id(repr([_sample(each, DEPTH_MAX) for each in arguments]))[:10]
    return ""


def _sample(value: object, depth: int) -> object:
    """Return the parts of a value that tell items apart. A list is left out, because tasks collect results in one."""
    if issubclass(type(value), SAMPLED_AS_TEXT):
        return str(value)[:TEXT_MAX]
    if depth == 0 or is_proxy(value):
        return []
    # A framework starts a task for each call, with a context of a hundred parts, so the leaves need no further call.
    samples: list[object] = []
    for each in islice(_list_items(value), ITEMS_MAX):
        kind = type(each)
        if kind is str:
            samples.append(each[:TEXT_MAX])
        elif kind in NEVER_SAMPLED or (depth == 1 and not issubclass(kind, SAMPLED_AS_TEXT)):
            samples.append([])
        else:
            samples.append(_sample(each, depth - 1))
    return samples


def _list_items(value: object) -> Iterable[Any]:
    if isinstance(value, functools.partial):
        return (*value.args, *value.keywords.values())
    if isinstance(value, tuple):
        return value
    if isinstance(value, dict):
        return value.values() if value else ()
    # A row may be expired in one attempt and loaded in the next, but it always knows its primary key.
    return (name_mapped_row(value) or stored_fields(value) or {}).values()
