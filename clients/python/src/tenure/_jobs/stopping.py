"""The facts that the worker and the calls of a run share, so that the run stops between calls (hand_overs.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol
from weakref import WeakSet

from tenure._base.runtime.host_process.waits import waits_for_tasks
from tenure._jobs.effect_durations import EffectDurations


class NestedCall(Protocol):
    name: str

    def with_parents(self) -> Iterator[NestedCall]: ...


class Stopping:
    def __init__(self) -> None:
        # The worker sets these four.
        self.durations = EffectDurations()
        self.wants_hand_over = False
        self.is_overdue = False  # True once only begun effects keep the run from being cancelled
        self.spares_effects = False  # True until the handler is really cancelled
        self.handler_task: asyncio.Task[Any] | None = None  # None for a plain handler
        self.is_unwinding = False  # True once a hand-over has stopped that task
        self.has_loop = False
        self.has_used_transaction = False  # True once an effect has ended inside one
        self.effects: set[NestedCall] = set()  # those whose records are begun and have no outcome yet
        self.repeatable: dict[NestedCall, asyncio.Task[Any]] = {}  # those that another attempt may try without a person
        self.streams: dict[object, object] = {}  # the open streams of recorded requests, with their tasks or threads
        self.stopped_before = ""  # the name of the first call that was handed over
        self.stopped_tasks: set[object] = set()  # the `TaskLocation.lineage` of all such calls
        self._tasks_with_effects: WeakSet[asyncio.Task[Any]] = WeakSet()

    @contextmanager
    def performing(self, call: NestedCall, owner: object, *, is_repeatable: bool) -> Iterator[None]:
        """Enclose a begun effect. ``owner`` is its task or thread."""
        # Only a task can be cancelled, so an effect in a thread is never listed as repeatable.
        if isinstance(owner, asyncio.Task):
            self._tasks_with_effects.add(owner)
            if is_repeatable:
                self.repeatable[call] = owner
        self.effects.add(call)
        self.durations.start(call, call.name)
        try:
            yield
        finally:
            self.effects.discard(call)
            self.repeatable.pop(call, None)
            self.durations.end(call)

    def note_next_effect(self, call: NestedCall) -> None:
        """Ask for the hand-over early if this new effect may not end in time."""
        if self.has_used_transaction:
            return  # A kill would cause a hold, which is better than a success after a rollback.
        if self.durations.may_outlast_replica(call.name) and not self.is_inside_effect(call):
            self.wants_hand_over = True

    def is_inside_effect(self, call: NestedCall) -> bool:
        return any(each in self.effects for each in call.with_parents())

    def is_another_busy(self, own: object) -> bool:
        """Return whether another task reads a stream, or is in the plain code that follows one of its effects."""
        tasks = (each for each in list(self._tasks_with_effects) if not each.done() and not waits_for_tasks(each))
        return any(each is not own for each in (*self.streams.values(), *tasks))
