"""Keeps a later attempt on the path that earlier attempts have recorded, or holds the occurrence.

Rules (requirement 17 of docs/reference/protocol.md)
  * These rules apply to all effects of an occurrence, once one of them is decorated.
  * A new effect starts only when the attempt has reached every earlier effect that may have happened. Trying a
    rejected effect again counts as new.
  * A call reaches its own effect. Replaying a call reaches everything inside it. Loading the checkpoint reaches
    everything that finished before it.
  * A decorated effect with a key need not be reached. That ends if its function is gone, if the definition of its key
    has changed, or if a step before it was lost, because the same work might then have another key.
  * An effect that an operator or its own ``in_doubt`` allows to be tried again need not reach the effects of the
    attempts that have already passed it.
  * A new effect waits while other calls are running, and then for a quiet period, so that concurrent tasks can replay.
    After that it is recorded as in doubt without being tried, which holds the occurrence. An attempt records at most
    one such hold, which *stands for* the most similar effect that was not reached.
  * A hold that is settled as completed is the earlier effect from then on. A hold that is settled for a retry may
    start, but excuses no other call. Only an operator who accepts the new path *clears* the earlier attempts' effects.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import TypeVar

from tenure import errors
from tenure._compat.sidecars import Feature
from tenure._effects.calls import Call, call_id
from tenure._effects.definitions import is_current
from tenure._effects.drivers import IN_THREAD, Driver
from tenure._effects.replays import Position, ReplayOrder
from tenure._runtime.spawned import runs_alone
from tenure.v1 import dedup_pb2, job_pb2
from tenure.v1.dedup_pb2 import RECORD_STATE_COMPLETED, RECORD_STATE_IN_PROGRESS, RECORD_STATE_RETRYABLE, Record

__all__ = ["Admission", "Path"]

T = TypeVar("T")

POLL_S = 0.05
# The seconds that a run keeps for reporting that it waits for an approval.
REPORT_S = 5.0


@dataclass(frozen=True, slots=True)
class Admission:
    """The record that a call may begin."""

    key: str
    placement: dedup_pb2.Placement | None = None
    # If set, the record is put in doubt with this explanation, and the effect is not tried.
    hold: str = ""


class Path:
    """The earlier effects of one attempt's occurrence, and which of them the attempt has reached."""

    def __init__(
        self,
        message: job_pb2.Run,
        list_effects: Callable[[Driver], Awaitable[list[Record]]],
        quiet_s: tuple[float, float],
    ) -> None:
        """Create a path. ``quiet_s`` is the quiet period of a handler without, and with, concurrent tasks."""
        self._message, self._list_effects, self._quiet_s = message, list_effects, quiet_s
        self._lock, self._order = threading.RLock(), ReplayOrder()
        self._earlier: dict[str, Record] | None = None if message.has_effects else {}
        self._listing: Future[None] | None = None
        self._reached: set[str] = set()  # keys
        self._replayed: set[str] = set()  # call ids
        # For each name and key definition of a new effect: the earlier effects that it may still have to wait for.
        self._blockers: dict[tuple[str, str], deque[Record]] = {}
        self._working: set[Call] = set()  # the open calls that do not wait here
        self._moves = 0
        self._decorated = self._checkpoint_loaded = self._step_not_stored = False
        self._winding_down = self._wound_down = False
        self._lost_step_ms = math.inf
        self._hold = ""
        self.handler_thread: threading.Thread | None = None

    @property
    def applies(self) -> bool:
        return self._message.has_path or self._decorated

    # ---- what the attempt has done -------------------------------------------------------------------------------

    def open(self, call: Call) -> None:
        self._working.add(call)

    def close(self, call: Call) -> None:
        with self._lock:
            call.is_open, self._moves = False, self._moves + 1
            self._working.discard(call)

    def find_open_effect(self, inside: Call, besides: Call | None) -> Call | None:
        effects = (each for each in list(self._working) if each.decorated and each is not besides)
        return next((each for each in effects if inside in each.with_parents()), None)

    def note_replay(self, key: str) -> None:
        self._replayed.add(call_id(key))

    def note_checkpoint_loaded(self) -> None:
        self._checkpoint_loaded = self._message.checkpoint_revision > 0

    def note_step_lost(self, saved_ms: int) -> None:
        with self._lock:
            self._lost_step_ms = min(self._lost_step_ms, saved_ms)
            self._blockers.clear()

    def note_step_not_stored(self) -> None:
        """Record that later attempts will lack a step's result, so they must reach the effects that follow."""
        self._step_not_stored = True

    # ---- replays -------------------------------------------------------------------------------------------------

    async def load_step(
        self, driver: Driver, load: Callable[[], Awaitable[job_pb2.GetStepResponse]]
    ) -> job_pb2.GetStepResponse:
        """Load a step. If it has a stored result, return when its turn has come."""

        async def list_and_load() -> job_pb2.GetStepResponse:
            if self._message.has_path:
                await self._list(driver)
            return await load()

        def position_of(step: job_pb2.GetStepResponse) -> Position | None:
            return (step.saved_ms, step.position) if step.HasField("result") and self._keeps_order() else None

        return await self._order.load(driver, list_and_load(), position_of)

    async def begin(self, driver: Driver, key: str, beginning: Awaitable[T]) -> T:
        """Await the begin of a record. If that replays an earlier effect, return when its turn has come."""
        record = (self._earlier or {}).get(key)
        if record is None or record.state != RECORD_STATE_COMPLETED or not self._keeps_order():
            return await beginning
        return await self._order.load(driver, beginning, lambda _: (record.ended_ms, record.ended_revision))

    def _keeps_order(self) -> bool:
        return self._message.has_path and bool(self._unreached(Call("", "(any)"), 1))

    async def _list(self, driver: Driver) -> dict[str, Record]:
        while self._earlier is None:
            with self._lock:
                other, mine = self._listing, Future[None]()
                self._listing = other or mine
            if other is not None:
                await driver.wait(other, 1.0)
                continue
            try:
                records = await self._list_effects(driver)
                self._earlier = {record.key: record for record in sorted(records, key=lambda each: each.begun_ms)}
            finally:
                self._listing = None
                mine.set_result(None)
        return self._earlier

    # ---- new effects ---------------------------------------------------------------------------------------------

    async def is_new(self, driver: Driver, call: Call) -> bool:
        """Return whether the effect has certainly not happened, as far as the earlier attempts have recorded."""
        record = (await self._order.load(driver, self._list(driver), lambda _: None)).get(call.key)
        return call.key not in self._reached and (record is None or _is_not_done(record))

    async def admit(self, driver: Driver, call: Call, remaining: Callable[[], float]) -> Admission:
        """Reach the call's effect. If the effect is new, wait until it may start, or decide to hold the occurrence.

        ``remaining`` returns the run's remaining seconds, and raises if the run has ended.
        """
        with self._lock:
            self._reached.add(call.key)
            if call.decorated and not self._decorated:
                self._decorated = True
                self._blockers.clear()
        if not Feature.PATHS.is_in(self._message):
            return Admission(call.key)
        placement = dedup_pb2.Placement(decorated=True, inside=call.inside)
        if not self._step_not_stored:
            placement.decorated, placement.key_definition = call.decorated, call.key_definition
        if not self.applies:
            return Admission(call.key, placement)
        earlier = await self._order.load(driver, self._list(driver), lambda _: None)
        record = earlier.get(call.key)
        if record is not None and record.state != RECORD_STATE_RETRYABLE:
            return Admission(self._reach(record), placement)
        await self._wait_for_replays(driver, call, remaining)
        with self._lock:
            unreached = self._unreached(call)
            if not unreached:
                return Admission(call.key, placement)
            holds = (each for each in earlier.values() if each.placement.stands_for and each.key not in self._reached)
            if (settled := next((each for each in holds if _covers(each, call, unreached)), None)) is not None:
                self._reach(settled)
                return Admission(settled.key if settled.state == RECORD_STATE_COMPLETED else call.key, placement)
            if self._hold:
                raise errors.RecordUnknown(f"{call} did not start either: {self._hold}", reason="RECORD_UNKNOWN")
            closest = max(unreached, key=lambda each: _likeness(call, each))
            placement.stands_for, self._hold = closest.key, _explain(call, closest, len(unreached))
            return Admission(call.key, placement, self._hold)

    def _reach(self, record: Record) -> str:
        """Reach a record, and the effect that it stands for. Return its key."""
        self._reached.add(record.key)
        if record.placement.stands_for and record.state == RECORD_STATE_COMPLETED:
            self._reached.add(record.placement.stands_for)
            self.note_replay(record.placement.stands_for)
        elif record.placement.stands_for and record.state == dedup_pb2.RECORD_STATE_UNKNOWN:
            self._hold = self._hold or record.error
        return record.key

    async def _wait_for_replays(self, driver: Driver, call: Call, remaining: Callable[[], float]) -> None:
        if not self._unreached(call, 1):
            return
        # Count the polls instead of reading a clock, so that a frozen process does not use up its quiet period.
        left, quiet, moves, alone = remaining() / 2, 0.0, self._moves, None
        with self._blocked(call):
            while left > 0 and not self._hold and self._unreached(call, 1):
                if self._working or moves != self._moves:
                    quiet, moves, alone = 0.0, self._moves, None
                elif quiet >= self._quiet_s[0]:
                    if alone is None:
                        alone = self._is_alone()
                    if alone or quiet >= self._quiet_s[1]:
                        return
                pause = min(POLL_S, self._quiet_s[0])
                await driver.wait(Future(), pause)
                left, quiet = min(left - pause, remaining()), quiet + pause

    async def wind_down(self, driver: Driver, call: Call, remaining: Callable[[], float]) -> None:
        """Wait until the attempt's other calls have finished or wait too. A step that does not move is given up."""
        if driver is IN_THREAD and asyncio._get_running_loop() is not None:
            return  # Waiting would block the tasks that it waits for.
        if not self._winding_down and self._is_alone():
            return
        self._winding_down = True
        quiet, moves, reserve = 0.0, self._moves, min(REPORT_S, remaining() / 2)
        with self._blocked(call):
            while remaining() > reserve:
                acting = any(each.has_begun for each in list(self._working))
                if acting or moves != self._moves:
                    quiet, moves = 0.0, self._moves
                if not acting and (self._wound_down or quiet >= self._quiet_s[bool(self._working)]):
                    break
                await driver.wait(Future(), pause := min(POLL_S, self._quiet_s[0]))
                quiet += pause
        self._wound_down = True

    def _is_alone(self) -> bool:
        return threading.current_thread() is self.handler_thread and runs_alone()

    async def find_lost_turn(self, driver: Driver, turn: Call, loop: Call, lost_ms: int) -> Admission | None:
        """Return a hold if a turn that has no stored response was followed by effects. ``lost_ms`` is 0 if unknown."""
        earlier, loop_id = await self._list(driver) if self._message.has_path else {}, call_id(loop.key)
        if turn.key in earlier and earlier[turn.key].state != dedup_pb2.RECORD_STATE_UNKNOWN:
            return None  # An operator has settled this hold.
        for record in self._list_possible(earlier):
            followed = loop_id in record.placement.inside or 0 < lost_ms <= record.begun_ms
            if followed and not self._is_reached(record):
                effect = Call(record.key, record.name, record.detail)
                self._hold = (
                    f"{turn} has no stored response, and this attempt has not reached the effect {effect}. The model "
                    "was not asked, because it may choose the same work in another form. Accept the new path to ask it"
                )
                return Admission(turn.key, dedup_pb2.Placement(decorated=True, stands_for=record.key), self._hold)
        return None

    @contextmanager
    def _blocked(self, call: Call) -> Iterator[None]:
        """Keep a waiting call, and the calls around it, from counting as work that may still reach an effect."""
        with self._lock:
            for each in call.with_parents():
                each.blocked += 1
                self._working.discard(each)
        try:
            yield
        finally:
            with self._lock:
                for each in call.with_parents():
                    each.blocked -= 1
                    if each.is_open and not each.blocked:
                        self._working.add(each)

    # ---- the rules -----------------------------------------------------------------------------------------------

    def _unreached(self, call: Call, limit: int | None = None) -> list[Record]:
        """Return up to ``limit`` earlier effects that the attempt must still reach before ``call`` may start."""
        if not self._earlier:
            return []
        own, own_id = self._earlier.get(call.key), call_id(call.key)
        passed = own.run_token if own is not None and not own.rejected else 0
        with self._lock:
            blockers = self._blockers.get((call.name, call.key_definition))
            if blockers is None:
                blockers = self._blockers[call.name, call.key_definition] = self._list_blockers(call, self._earlier)
            while blockers and self._is_reached(blockers[0]):
                blockers.popleft()
            others = (each for each in blockers if each.run_token > passed and own_id not in each.placement.inside)
            return list(islice((each for each in others if not self._is_reached(each)), limit))

    def _list_blockers(self, call: Call, earlier: dict[str, Record]) -> deque[Record]:
        return deque(each for each in self._list_possible(earlier) if not self._is_known_by_key(each, call))

    @staticmethod
    def _list_possible(earlier: dict[str, Record]) -> list[Record]:
        """Return the effects that may have happened, and that no operator has cleared."""
        cleared = max((each.run_token for each in earlier.values() if each.cleared), default=0)
        return [each for each in earlier.values() if each.run_token >= cleared and _may_have_happened(each)]

    def _is_known_by_key(self, record: Record, call: Call) -> bool:
        """Return whether the present code would give the record's work the same key, so that it cannot be repeated."""
        definition = record.placement.key_definition
        return (
            self._decorated
            and record.begun_ms < self._lost_step_ms
            and is_current(record.name, definition)
            and (record.name != call.name or definition == call.key_definition)
        )

    def _is_reached(self, record: Record) -> bool:
        finished = record.state != RECORD_STATE_IN_PROGRESS
        return (
            record.key in self._reached
            or not self._replayed.isdisjoint(record.placement.inside.split("/"))
            or (self._checkpoint_loaded and finished and record.ended_revision <= self._message.checkpoint_revision)
        )


def _is_not_done(record: Record) -> bool:
    return record.state == RECORD_STATE_RETRYABLE and not _may_have_happened(record)


def _may_have_happened(record: Record) -> bool:
    if record.state == RECORD_STATE_RETRYABLE:
        return record.owner_loss == dedup_pb2.OWNER_LOSS_POLICY_RETRY and not record.rejected
    return record.state != dedup_pb2.RECORD_STATE_FAILED and not record.placement.stands_for


def _covers(hold: Record, call: Call, unreached: list[Record]) -> bool:
    """Return whether a settled hold was this call, whose arguments change in every attempt as a clock's would.

    The call must resemble the hold, and must share nothing with an unreached effect that the hold does not also share.
    """
    own, held = _parts(call), _parts(hold)
    others = set[str]().union(*map(_parts, unreached))
    if hold.name != call.name or not (own & others) <= held:
        return False
    if hold.state == RECORD_STATE_COMPLETED:
        return any(each.key == hold.placement.stands_for and held & _parts(each) <= own for each in unreached)
    passed = all(each.run_token <= hold.run_token for each in unreached)
    return hold.state == RECORD_STATE_RETRYABLE and passed and bool((own & held) - others)


def _parts(call: Call | Record) -> set[str]:
    """Return the summaries of a call's arguments."""
    return {part.strip("[]{}") for part in call.detail.split(", ")}


def _likeness(call: Call, record: Record) -> tuple[bool, int]:
    return call.name == record.name, len(_parts(call) & _parts(record))


def _explain(call: Call, earlier: Record, count: int) -> str:
    shown = Call(earlier.key, earlier.name, earlier.detail)
    missing = f"the earlier effect {shown}" if count == 1 else f"{count} earlier effects, such as {shown}"
    return f"this attempt has not reached {missing}, so {call} did not start. It may be the same work in another form"
