"""Takes one model request through the step store and the journal.

Rules
  * Identical requests are numbered like identical steps. One that fails frees its number, and is never replayed.
  * Requests that differ only in times (loops/times.py) share their numbering, but none takes the number of another.
  * The step of a stream or of a background response returns when that begins, and its result is saved later.
  * The end of a stream has an entry of its own in the journal, so concurrent streams end in their recorded order.

Identical requests share a key, apart from their numbers. A recorded request counts as reached (decisions.py) only once
this attempt has got the same answer as the earlier one.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import json
import logging
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from tenure._base import errors
from tenure._base.runtime.drivers import Driver, bind_work
from tenure._durable.calls import Call, call_id
from tenure._durable.journal.entries import Outcome
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.state import RunState
from tenure._durable.steps import MISSING, Step
from tenure._jobs.account import Account
from tenure._models.loops.times import PromptTimes, are_equal, may_replay, read_times
from tenure._models.metering.recording.identity import Identity
from tenure._models.metering.recording.tape import Stored
from tenure._session.connection.resending import persist
from tenure._session.connection.session import GET_STEP
from tenure.v1 import job_pb2

log = logging.getLogger("tenure")

NAME = "model"
OTHER_TIME = (
    "got its recorded answer, although a date or a time in its system prompt may have changed. If that says which work "
    "to do, put it into a user message"
)


class Memory:
    """The state that the recorded requests of one attempt share, whichever clients make them."""

    def __init__(self) -> None:
        self.count = itertools.count(1)
        self.first_dates: dict[str, str] = {}  # by `Identity.digest`
        # The background responses by their URLs: the result, or the step that still waits for it.
        self.background: dict[str, Stored | RequestStep] = {}
        self.recorded_times: dict[str, dict[int, PromptTimes]] = {}  # by group, and then by number
        self.loading_times = asyncio.Lock()  # used on the I/O thread
        self.has_warned = False


_lock = threading.Lock()
_memories: dict[Account, Memory] = {}


def memory_of(run: RunState) -> Memory:
    with _lock:
        memory = _memories.setdefault(run.account, Memory())
    run.account.before_close(_forget)
    return memory


def _forget(account: Account) -> None:
    _memories.pop(account, None)


class RequestStep:
    def __init__(self, run: RunState, identity: Identity) -> None:
        self.run = run
        self.identity = identity
        self.times = read_times(identity.moments, run.session.clock() - run.active.received_at)
        self.times["dates"] = identity.dates
        if identity.clocks:
            self.times["clocks"] = list(identity.clocks)
        self.memory = memory_of(run)
        self._detail = f"request {next(self.memory.count)}"
        self._tickets = 0  # A ticket is a step with the ID of a background response that this request has started.
        self._is_reached = False

    async def begin(self, driver: Driver, send: Callable[[], Coroutine[Any, Any, Stored | None]]) -> Stored | None:
        """Replay the request's stored response, or call ``send`` and store its result.

        Return None for a stream or a background response that has only begun. The caller later calls `save` or `fail`.
        """
        run = self.run
        self._group = await self._choose_group(driver)
        self._journaled = JournaledCall(run, self._group, is_decorated=True)
        self._journaled.foreign_numbers = await self._find_foreign_numbers(driver)
        await self._journaled.enter(driver)
        entry = self._journaled.entry
        entry.request = True
        self.key = f"{self._group}-{self._journaled.take_number(run.root.numbers, self._group)}"
        was_sent = False

        async def perform() -> Stored | None:
            nonlocal was_sent
            # An effect is in doubt, but a framework has caught that error. Do not pay the model to work around it.
            stop = run.root.rejection
            if isinstance(stop, errors.RecordUnknown):
                raise stop
            # Save the journal first. After a crash, the next attempt needs it to notice that a request has changed.
            await run.replay.save(driver)
            was_sent = True
            result = await send()
            entry.answered = True
            return result

        call = Call(self.key, NAME, self._detail)
        step = Step(run, call, bind_work(driver, perform), keeps=lambda result: result is not None)
        step.kind = job_pb2.CALL_KIND_MODEL
        step.journaled = self._journaled
        # The entry in the call log is started here and not by the step, because a stream continues after its step.
        self.shown = run.calls.start(step.kind, NAME, self._detail)
        self.shown.is_wrapper = True
        try:
            with self.shown.entered():
                stored: Stored | None = await step.run(driver)
        except BaseException:
            self._free_number()
            self.shown.end()
            raise
        with run.replay.lock:
            entry.answered = True
            run.replay.journal.amend(entry)
        if stored is not None and not was_sent:
            self.reach(stored)
            run.account.charge(usd=0, tokens=0)  # A run that reports no cost would be charged its allowance.
        elif not self._is_reached:
            self._notice_changed_request()
        return stored

    def reach(self, recorded: PromptTimes) -> None:
        """Note that the caller gets an earlier attempt's answer. Show a notice unless that was for the same times."""
        self._is_reached = True
        self.run.path.note_request_reached(self.key)
        if not are_equal(recorded, self.times):  # Only times differ, which is no reason for a hold.
            self.run.calls.notice(job_pb2.CALL_NOTICE_OTHER_PROMPT, NAME, "", f"{NAME}-{recorded['dates']}", OTHER_TIME)

    def _notice_changed_request(self) -> None:
        """Warn, once in an attempt, if a request was sent while one of the last attempt has not been replayed."""
        run = self.run
        missed = run.facts.unreached_requests.of_last_attempt - {call_id(self.key)}
        # After a checkpoint, a handler rightly skips earlier requests.
        if not missed or run.message.checkpoint_revision or self.memory.has_warned:
            return
        self.memory.has_warned = True
        why = (
            f"model {self._detail} differs from the recorded one, so the model was asked again. If it contains a time, "
            "a random value or a tool's result that changes, get that from a @tenure.step"
        )
        log.warning("run %s of %s: %s", run.run_id, run.job, why)
        run.replay.note_unreplayable(why)

    # ---- times -----------------------------------------------------------------------------------------------------

    async def _choose_group(self, driver: Driver) -> str:
        """Return the request's group, with or without the dates of its system prompt.

        The dates are included only if the handler makes the same request with several dates.
        """
        digest = self.identity.digest
        dates = self.identity.dates
        undated = self.run.key(f"request-{digest}")
        dated = f"{undated}-{dates}"
        # The first dates that this request is seen with get the undated key, so a replay on another day finds it.
        is_first = self.memory.first_dates.setdefault(digest, dates) == dates
        must_check_store = bool(dates) and self.run.message.may_have_steps
        if not must_check_store:
            return undated if is_first else dated

        # Requests may arrive in another order in a replay, so the stored steps overrule which one is first.
        dated_step = await self._peek(driver, dated)
        was_stored_with_dates = bool(dated_step.saved_ms)
        if was_stored_with_dates:
            return dated
        if is_first:
            return undated
        recorded = await self._list_times(driver, undated)
        return undated if any(each["dates"] == dates for each in recorded.values()) else dated

    async def _peek(self, driver: Driver, group: str) -> Any:
        """Fetch the first stored step of a group, without replaying it."""
        with self.run.replay.order.loading():
            return await driver.io(self.run.connection.io_thread, lambda: self._fetch(f"{group}-0"))

    async def _fetch(self, key: str) -> Any:
        run = self.run
        ask = functools.partial(run.ask, GET_STEP, job_pb2.GetStepRequest(run_id=run.run_id, key=key))
        return await persist(run.message, run.remaining, ask)

    async def _find_foreign_numbers(self, driver: Driver) -> set[int]:
        """Return the numbers in the request's group whose answers were recorded for other times."""
        if not self.identity.moments or not self.run.message.may_have_steps:
            return set()
        recorded = await self._list_times(driver, self._group)
        return {number for number, times in recorded.items() if not may_replay(times, self.times)}

    async def _list_times(self, driver: Driver, group: str) -> dict[int, PromptTimes]:
        """Return the times of a group's stored requests by their numbers. An attempt loads them only once."""
        run = self.run

        async def load_once() -> dict[int, PromptTimes]:
            known = self.memory.recorded_times
            async with run.connection.reading_page(self.memory.loading_times):
                if group not in known:
                    known[group] = await self._load_times(group)
            return known[group]

        try:
            await run.replay.load(driver)
            with run.replay.order.loading():
                return await driver.io(run.connection.io_thread, load_once)
        except errors.TenureError as error:
            raise run.reject(error) from None

    async def _load_times(self, group: str) -> dict[int, PromptTimes]:
        """Fetch the times of the group's stored requests. Only the journal knows the numbers that follow a gap."""
        with self.run.replay.lock:
            last = max((each.number for each in self.run.replay.journal.list_unclaimed(call_id(group))), default=0)
        recorded: dict[int, PromptTimes] = {}
        for number in itertools.count():
            step = await self._fetch(f"{group}-{number}")
            if step.result:
                recorded[number] = json.loads(step.result) | {"body": ""}
            elif not step.saved_ms and number >= last:
                break
        return recorded

    # ---- responses that end later ------------------------------------------------------------------------------------

    async def save(self, driver: Driver, stored: Stored) -> None:
        await self._fact(self.key, self._detail, stored).run(driver)

    async def end_stream(self, driver: Driver, stored: Stored | None) -> None:
        """Journal the end of a stream, so that concurrent streams end in the same order in every attempt.

        ``stored`` is the live stream to save, or None for a replayed stream.
        """

        async def save() -> None:
            if stored is not None:
                await self.save(driver, stored)

        call = Call(f"{self.key}-end")
        journaled = await JournaledCall(self.run, call.key).enter(driver, is_new_call=False)
        with self.run.calling(call, kind=None, arguments=None):
            await journaled.run(driver, call, save)

    def fail(self, error: BaseException | str) -> None:
        """Record that a stream or a background response has failed. A retry of the request then gets the same key."""
        with self.run.replay.lock:
            self._journaled.entry.outcome = Outcome.ERROR
            self.run.replay.journal.amend(self._journaled.entry)
        self._free_number()
        self.shown.fail(error)
        self.shown.end()

    def abandon(self) -> None:
        self.run.replay.note_unreplayable(f"the stream of model {self._detail} was closed before its end")

    def _free_number(self) -> None:
        """Release the request's number, so that the next identical request gets the same key."""
        if self._journaled.has_number:
            self._journaled.has_number = False
            self.run.root.numbers.release(self._group, self._journaled.entry.number)

    async def load_ticket(self, driver: Driver) -> tuple[str, PromptTimes] | None:
        """Return the ID and the times of the last background response that this request has started, if any."""
        last = None
        while (ticket := await self._ticket().load(driver)) is not MISSING:
            stored: Any = await self._ticket_times().load(driver) if self._has_times else MISSING
            times = PromptTimes(dates="") if stored is MISSING else stored
            if may_replay(times, self.times):
                last = (ticket, times)
            self._tickets += 1
        return last

    async def save_ticket(self, driver: Driver, response_id: str) -> None:
        await self._ticket(response_id).run(driver)
        if self._has_times:
            await self._ticket_times().run(driver)

    @property
    def _has_times(self) -> bool:
        return bool(self.identity.moments)

    def _ticket_times(self) -> Step:
        return self._fact(f"{self.key}-background-{self._tickets}-times", "start", self.times)

    def _ticket(self, response_id: str = "") -> Step:
        return self._fact(f"{self.key}-background-{self._tickets}", "start", response_id)

    def _fact(self, key: str, detail: str, value: object) -> Step:
        """Return a step that only stores ``value``, and that is not shown among the run's calls."""
        step = Step(self.run, Call(key, NAME, detail), functools.partial(lambda: value))
        step.kind = None
        return step
