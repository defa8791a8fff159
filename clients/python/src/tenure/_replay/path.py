"""Keeps a later attempt on the path that earlier attempts have recorded, or holds the occurrence.

Rules (requirement 17 of docs/reference/protocol.md)
  * These rules apply to all effects of an occurrence, once one of them is decorated.
  * A new effect starts only when the attempt has reached every earlier effect that may have happened. Trying a
    rejected effect again counts as new.
  * A call reaches its own effect. Replaying a call reaches everything inside it. Loading the checkpoint reaches
    everything that finished before it.
  * A decorated effect with a key need not be reached. That ends if its function is gone, if the definition of its key
    has changed, or if a step before it was lost, because the same work might then have another key.
  * After a lost step, the effects that followed it must also have their recorded arguments, and must be reached before
    a success. A key excuses changed code, but here the handler works with another answer than the effect had.
  * When a caught error is tried again, the effects that followed it come after the new ones, and before a success.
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
from itertools import islice

from tenure import errors
from tenure._base.runtime.spawned import runs_alone
from tenure._replay.calls import Call, call_id
from tenure._replay.definitions import is_current
from tenure._replay.drivers import IN_LOOP, IN_THREAD, Driver
from tenure._replay.journal.journal import Owed
from tenure._replay.journal.requests import UnreachedRequests
from tenure._session.older_sidecars import Feature
from tenure._session.records.records import Admission
from tenure.v1 import dedup_pb2, job_pb2
from tenure.v1.dedup_pb2 import RECORD_STATE_COMPLETED, RECORD_STATE_IN_PROGRESS, RECORD_STATE_RETRYABLE, Record

__all__ = ["Path"]

AFTER_LOSS = "a step has lost its result"
AFTER_REQUEST = "a recorded model request has changed or was not made"
AFTER_SWAP = "a step has got the result of another, identical call"
AFTER_RETRY = "a call whose error the handler had caught was tried again"

POLL_S = 0.05
# The seconds that a run keeps for reporting that it waits for an approval.
REPORT_S = 5.0


class Path:
    """The earlier effects of one attempt's occurrence, and which of them the attempt has reached."""

    def __init__(
        self,
        message: job_pb2.Run,
        list_effects: Callable[[Driver], Awaitable[list[Record]]],
        quiet_s: tuple[float, float],
    ) -> None:
        """Create a path. ``quiet_s`` is the quiet period of a handler without, and with, concurrent tasks."""
        self._message = message
        self._list_effects = list_effects
        self._quiet_s = quiet_s
        self._lock = threading.RLock()
        self._earlier: dict[str, Record] | None = None if message.has_effects else {}
        self._listing: Future[None] | None = None
        self._reached: set[str] = set()  # keys
        self._replayed: set[str] = set()  # call ids
        # For each name and key definition of a new effect: the earlier effects that it may still have to wait for.
        self._blockers: dict[tuple[str, str, bool], deque[Record]] = {}
        self._working: set[Call] = set()  # the open calls that do not wait here
        self._moves = 0
        self._decorated = False
        self._checkpoint_loaded = False
        self._step_not_stored = False
        self._winding_down = False
        self._wound_down = False
        self._lost_step_ms = math.inf
        self._hold = ""
        self._cleared_token = 0
        self._keys: dict[str, str] = {}  # of the earlier effects, by their ids
        self._admitted: set[str] = set()  # keys
        self._tried_again: set[str] = set()  # the call ids of the open effects that have had an earlier try
        self.unreached_requests = UnreachedRequests()
        self.owed: dict[str, Owed] = {}  # by call id
        self.left_out: set[str] = set()  # the call ids of `Journal.left_out`
        self.with_other_arguments: set[str] = set()  # call ids
        # For each run that has replaced a recorded loop (numbering.py), by its token: the name of the agent.
        self.replaced_loops: dict[int, str] = {}
        self.has_swapped_steps = False  # as when the first item of a list has left it
        self.has_queued_outcomes = False  # The order of replays must never cause a hold, so they count as work.
        self.handler_thread: threading.Thread | None = None

    @property
    def applies(self) -> bool:
        return self._message.has_path or self._decorated

    # ---- what the attempt has done -------------------------------------------------------------------------------

    def open(self, call: Call) -> None:
        self._working.add(call)

    def close(self, call: Call) -> None:
        with self._lock:
            call.is_open = False
            self._moves = self._moves + 1
            self._working.discard(call)
            if self._tried_again:
                self._tried_again.discard(call_id(call.key))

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

    def note_request_reached(self, key: str) -> None:
        with self._lock:
            self.unreached_requests.reach(call_id(key))
            self._blockers.clear()

    def note_step_not_stored(self) -> None:
        """Record that later attempts will lack a step's result, so they must reach the effects that follow."""
        self._step_not_stored = True

    def note_failure(self, call: Call, children: set[str]) -> None:
        """Reach a call whose error is raised again, and the calls that it had made, by their ids."""
        self._reached.add(call.key)
        self._reached.update(self._keys[each] for each in children if each in self._keys)

    def note_not_begun(self, call: Call) -> None:
        """Let a later call of this effect count as new, because this one has left no record."""
        self._admitted.discard(call.key)

    @property
    def has_working_calls(self) -> bool:
        return bool(self._working)

    # ---- what earlier attempts have done -------------------------------------------------------------------------

    async def list_happened(self) -> dict[str, int]:
        """Return the last run's token for each effect that may have happened, by its id. Runs on the I/O thread."""
        earlier = await self._list(IN_LOOP)
        return {call_id(each.key): each.run_token for each in earlier.values() if _may_have_happened(each)}

    def find_record(self, key: str) -> Record | None:
        return (self._earlier or {}).get(key)

    def is_in_doubt(self, call: Call) -> bool:
        record = self.find_record(call.key)
        return record is not None and record.state in (RECORD_STATE_IN_PROGRESS, dedup_pb2.RECORD_STATE_UNKNOWN)

    def is_cleared(self, token: int) -> bool:
        """Return whether an operator has accepted a new path since the run with this token."""
        return token < self._cleared_token

    def has_effect_outside(self, call: str, since_ms: int) -> bool:
        """Return whether an effect has begun after that time, other than inside the call with this id."""
        records = (self._earlier or {}).values()
        return any(each.begun_ms > since_ms and call not in each.placement.inside for each in records)

    def is_same_work_confirmed(self, token: int) -> bool:
        """Return whether a person has said that a call of this run, or of a later one, was an effect from before it."""
        for hold in (self._earlier or {}).values():
            effect = self.find_record(hold.placement.stands_for)
            is_confirmed = hold.state == RECORD_STATE_COMPLETED and not hold.cleared
            if effect is not None and is_confirmed and effect.run_token < token <= hold.run_token:
                return True
        return False

    def has_other_arguments(self, call: Call) -> bool:
        """Return whether a call has other arguments than its effect had. Older records have none."""
        record = self.find_record(call.key)
        if record is None or not (call.arguments and record.placement.arguments and _may_have_happened(record)):
            return False
        return record.placement.arguments != call.arguments

    def why_arguments_matter(self, call: Call) -> str:
        """Return why a key does not excuse a call's other arguments, or ""."""
        record = self.find_record(call.key)
        if record is None or self.is_cleared(record.run_token):
            return ""
        if self._follows_loss(record):
            return self._explain_loss(record)
        if self.has_swapped_steps:
            return AFTER_SWAP
        was_equal = self.owed.get(call_id(call.key)) == Owed.ARGUMENTS
        return AFTER_RETRY if was_equal else ""

    def list_skipped(self) -> list[Record]:
        """Return the decorated effects that may have happened, and that the attempt has not reached."""
        possible = self._list_possible(self._earlier or {})
        return [each for each in possible if each.placement.decorated and not self._is_reached(each)]

    def list_abandoned(self) -> list[Record]:
        """Return the skipped effects whose outcome only another call would have found out."""
        return [each for each in self.list_skipped() if each.state == RECORD_STATE_RETRYABLE and not each.fingerprint]

    def find_missing(self) -> tuple[Record, str] | None:
        """Return a skipped effect without which the attempt must not succeed, and the explanation."""
        for record in self.list_skipped():
            is_owed = self.owed.get(call_id(record.key), Owed.NO) >= Owed.CALL
            if is_owed or self._follows_loss(record):
                effect = Call(record.key, record.name, record.detail)
                cause = AFTER_RETRY if is_owed else self._explain_loss(record)
                return record, f"{cause}, and the handler has returned without reaching the earlier effect {effect}"
        return None

    def _follows_loss(self, record: Record) -> bool:
        return record.placement.after_loss or record.begun_ms >= self._lost_step_ms or self._follows_request(record)

    def _follows_request(self, record: Record) -> bool:
        return self.unreached_requests.precede(call_id(record.key))

    def _explain_loss(self, record: Record) -> str:
        return AFTER_REQUEST if self._follows_request(record) else AFTER_LOSS

    async def _list(self, driver: Driver) -> dict[str, Record]:
        while self._earlier is None:
            with self._lock:
                other = self._listing
                mine = Future[None]()
                self._listing = other or mine
            if other is not None:
                await driver.wait(other, 1.0)
                continue
            try:
                records = await self._list_effects(driver)
                self._cleared_token = max((each.run_token for each in records if each.cleared), default=0)
                self._keys = {call_id(each.key): each.key for each in records}
                self._earlier = {record.key: record for record in sorted(records, key=lambda each: each.begun_ms)}
            finally:
                self._listing = None
                mine.set_result(None)
        return self._earlier

    # ---- new effects ---------------------------------------------------------------------------------------------

    async def is_new(self, driver: Driver, call: Call) -> bool:
        """Return whether the effect has certainly not happened, as far as the earlier attempts have recorded."""
        record = (await self._list(driver)).get(call.key)
        return call.key not in self._admitted and (record is None or _is_not_done(record))

    async def admit(self, driver: Driver, call: Call, remaining: Callable[[], float]) -> Admission:
        """Reach the call's effect. If the effect is new, wait until it may start, or decide to hold the occurrence.

        ``remaining`` returns the run's remaining seconds, and raises if the run has ended.
        """
        with self._lock:
            self._reached.add(call.key)
            self._admitted.add(call.key)
            if call.decorated and not self._decorated:
                self._decorated = True
                self._blockers.clear()
        if not Feature.PATHS.is_in(self._message):
            return Admission(call.key)
        placement = self.place(call)
        if not self.applies:
            return Admission(call.key, placement)
        earlier = await self._list(driver)
        record = earlier.get(call.key)
        if record is not None and record.state != RECORD_STATE_RETRYABLE:
            return Admission(self._reach(record), placement)
        if record is not None:
            self._tried_again.add(call_id(call.key))
        await self._wait_for_replays(driver, call, remaining)
        with self._lock:
            unreached = self._unreached(call)
            if not unreached:
                return Admission(call.key, placement)
            if self._hold:
                raise errors.RecordUnknown(f"{call} did not start either: {self._hold}", reason="RECORD_UNKNOWN")
            closest = max(unreached, key=lambda each: _likeness(call, each))
            placement.stands_for = closest.key
            self._hold = _explain(call, closest, len(unreached)) + self._explain_replaced_loop(closest)
            return Admission(call.key, placement, self._hold)

    def _explain_replaced_loop(self, effect: Record) -> str:
        agent = next((name for token, name in list(self.replaced_loops.items()) if effect.run_token < token), None)
        if agent is None:
            return ""
        return (
            f". The agent {agent!r} has another prompt than was recorded, so its loop has started again. If it is the "
            "same work, settle this as completed, which continues the recorded loop. Pass key= to its adapter"
        )

    def place(self, call: Call) -> dedup_pb2.Placement:
        placement = dedup_pb2.Placement(decorated=True, inside=call.inside)
        if not self._step_not_stored:
            placement.decorated = call.decorated
            placement.key_definition = call.key_definition
        if Feature.JOURNAL.is_in(self._message):
            placement.arguments = call.arguments
            placement.after_loss = self._step_not_stored
            placement.job_scope = call.has_job_scope
        return placement

    def claim_hold(self, why: str) -> bool:
        """Return whether a hold of the whole path is the first open one, so that one answer covers the occurrence."""
        with self._lock:
            earlier = (each for each in (self._earlier or {}).values() if each.placement.whole_path)
            is_first = not self._hold and all(each.state != dedup_pb2.RECORD_STATE_UNKNOWN for each in earlier)
            self._hold = self._hold or why
            return is_first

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
        left = remaining() / 2
        quiet = 0.0
        moves = self._moves
        alone = None
        with self.blocked(call):
            while left > 0 and not self._hold and self._unreached(call, 1):
                if self._working or self.has_queued_outcomes or moves != self._moves:
                    quiet = 0.0
                    moves = self._moves
                    alone = None
                elif quiet >= self._quiet_s[0]:
                    if alone is None:
                        alone = self._is_alone()
                    if alone or quiet >= self._quiet_s[1]:
                        return
                pause = min(POLL_S, self._quiet_s[0])
                await driver.wait(Future(), pause)
                left = min(left - pause, remaining())
                quiet = quiet + pause

    async def wind_down(
        self, driver: Driver, call: Call, remaining: Callable[[], float], is_busy: Callable[[], bool] = lambda: False
    ) -> None:
        """Wait until the attempt's other calls have finished or wait too. A step that does not move is given up.

        ``is_busy`` returns whether there is other work that gets as much time as a step.
        """
        if driver is IN_THREAD and asyncio._get_running_loop() is not None:
            return  # Waiting would block the tasks that it waits for.
        if not self._winding_down and self._is_alone():
            return
        self._winding_down = True
        quiet = 0.0
        moves = self._moves
        reserve = min(REPORT_S, remaining() / 2)
        with self.blocked(call):
            while remaining() > reserve:
                acting = any(each.has_begun for each in list(self._working))
                if acting or self.has_queued_outcomes or moves != self._moves:
                    quiet = 0.0
                    moves = self._moves
                is_quiet = quiet >= self._quiet_s[0] and quiet >= self._quiet_s[bool(self._working) or is_busy()]
                if not acting and (self._wound_down or is_quiet):
                    break
                await driver.wait(Future(), pause := min(POLL_S, self._quiet_s[0]))
                quiet += pause
        self._wound_down = True

    def _is_alone(self) -> bool:
        return threading.current_thread() is self.handler_thread and runs_alone()

    async def find_lost_turn(self, driver: Driver, turn: Call, loop: Call, lost_ms: int) -> Admission | None:
        """Return a hold if a turn that has no stored response was followed by effects. ``lost_ms`` is 0 if unknown."""
        earlier = await self._list(driver) if self._message.has_path else {}
        loop_id = call_id(loop.key)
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
    def blocked(self, call: Call | None) -> Iterator[None]:
        """Keep a waiting call, and the calls around it, from counting as work that may still reach an effect."""
        calls = [] if call is None else list(call.with_parents())
        with self._lock:
            for each in calls:
                each.blocked += 1
                self._working.discard(each)
        try:
            yield
        finally:
            with self._lock:
                for each in calls:
                    each.blocked -= 1
                    if each.is_open and not each.blocked:
                        self._working.add(each)

    # ---- the rules -----------------------------------------------------------------------------------------------

    def _unreached(self, call: Call, limit: int | None = None) -> list[Record]:
        """Return up to ``limit`` earlier effects that the attempt must still reach before ``call`` may start."""
        if not self._earlier:
            return []
        own = self._earlier.get(call.key)
        own_id = call_id(call.key)
        kind = (call.name, call.key_definition, call.is_retry)
        passed = own.run_token if own is not None and not own.rejected else 0
        was_tried = own is not None and not own.placement.stands_for

        def is_passed(record: Record) -> bool:
            # After a loss, the effects before this one have to show that the handler still has the same answers.
            came_first = own is not None and 0 < record.ended_ms <= own.begun_ms
            return record.run_token <= passed and not (was_tried and came_first and self._follows_loss(record))

        def is_ahead(record: Record) -> bool:
            # Two enclosing effects that are tried again would otherwise wait for the calls inside each other.
            enclosing = record.placement.inside.split("/")
            return own_id in enclosing or (was_tried and not self._tried_again.isdisjoint(enclosing))

        with self._lock:
            blockers = self._blockers.get(kind)
            if blockers is None:
                blockers = self._blockers[kind] = self._list_blockers(call, self._earlier)
            while blockers and self._is_reached(blockers[0]):
                blockers.popleft()
            others = (each for each in blockers if not is_passed(each) and not is_ahead(each))
            return list(islice((each for each in others if not self._is_reached(each)), limit))

    def _list_blockers(self, call: Call, earlier: dict[str, Record]) -> deque[Record]:
        excused = Owed.BESIDE if call.is_retry else Owed.CALL

        def blocks(record: Record) -> bool:
            is_behind_retry = self.owed.get(call_id(record.key), Owed.NO) >= excused
            is_excused = is_behind_retry and not self._follows_loss(record)
            return not is_excused and not self._is_known_by_key(record, call)

        return deque(filter(blocks, self._list_possible(earlier)))

    def _list_possible(self, earlier: dict[str, Record]) -> list[Record]:
        """Return the effects that may have happened, and that no operator has cleared."""
        return [each for each in earlier.values() if not self.is_cleared(each.run_token) and _may_have_happened(each)]

    def _is_known_by_key(self, record: Record, call: Call) -> bool:
        """Return whether the present code would give the record's work the same key, so that it cannot be repeated."""
        definition = record.placement.key_definition
        return (
            self._decorated
            and record.begun_ms < self._lost_step_ms
            and not self._follows_request(record)
            and is_current(record.name, definition)
            and (record.name != call.name or definition == call.key_definition)
        )

    def _is_reached(self, record: Record) -> bool:
        if self.left_out and call_id(record.key) in self.left_out:
            return record.key in self._reached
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


def _likeness(call: Call, record: Record) -> tuple[bool, int]:
    pairs = zip(call.arguments.split("."), record.placement.arguments.split("."), strict=False)
    return call.name == record.name, sum(own == recorded for own, recorded in pairs)


def _explain(call: Call, earlier: Record, count: int) -> str:
    shown = Call(earlier.key, earlier.name, earlier.detail)
    missing = f"the earlier effect {shown}" if count == 1 else f"{count} earlier effects, such as {shown}"
    return f"this attempt has not reached {missing}, so {call} did not start. It may be the same work in another form"
