"""The protocol of a step: work that is safe to repeat but expensive.

Tenure's own steps have no ``kind``, and need no `JournaledCall`. A result is *dropped* if this attempt cannot store it.

Rules
  * A result is committed before the call returns, with one commit. An exception goes into the journal.
  * A function that returns after it has seen a stop may have left work out. Its result is neither stored nor returned.
  * A result that cannot be stored still reaches the caller, with a warning. A later attempt repeats that step.
  * A stored result is final. So a step that runs again for its lost changes (changes/) stores under a further key.
  * Concurrent calls with one key wait for the first call.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from google.protobuf.message import Message

from tenure._base import errors
from tenure._base.raised import first_error
from tenure._base.remedies import STORE_ELSEWHERE
from tenure._base.runtime.drivers import IN_LOOP, Driver
from tenure._base.serialization import return_hint
from tenure._base.text import shorten
from tenure._durable import decisions
from tenure._durable.calls import Call, call_id
from tenure._durable.decisions import Action
from tenure._durable.hand_overs import check_may_start, wait_for_cancellation
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.polls import is_pending_poll
from tenure._durable.records import check_inputs
from tenure._durable.state import RunState
from tenure._inspection.changes.stored import detach
from tenure._inspection.codec import codec
from tenure._jobs.call_log import NAME_BYTES_MAX
from tenure._session.connection.resending import RETRY_DELAY_S, UNANSWERED, persist
from tenure._session.connection.session import GET_STEP, SAVE_STEP, Kind
from tenure._session.records.attempts import RESULT_BYTES_MAX
from tenure.v1 import job_pb2

log = logging.getLogger("tenure")

T = TypeVar("T", bound=Message)
NOT_STORED_BYTES_MAX = 256
MISSING = object()


class Step:
    """One call of a step. ``function`` is bound to its arguments. ``keeps`` chooses the results to store."""

    def __init__(
        self, run: RunState, call: Call, function: functools.partial[Any], keeps: Callable[[Any], bool] = lambda _: True
    ) -> None:
        self._state = run
        self._call = call
        self._function = function
        self._keeps = keeps
        # When an earlier call saved the step, if its result is lost, and whether this call could not store its own.
        self.lost_ms = 0
        self.is_dropped = False
        self.saved_ms = 0  # when an earlier call saved the step, with or without its result
        self._key = call.key
        self._message = run.message
        self._stored_as = call.key
        self._repeats = 0
        self._lacks_place = False
        # How the call is reported. Tenure's own steps have no kind.
        self.kind: job_pb2.CallKind.ValueType | None = job_pb2.CALL_KIND_STEP
        self.arguments: object = function
        self.journaled: JournaledCall | None = None

    async def run(self, driver: Driver) -> Any:
        """Return the stored result, or call the function and store its result."""
        try:
            with self._state.calling(self._call, self.kind, self.arguments):
                if self.journaled is None:  # Tenure's own steps bypass the journal.
                    return await self._load_or_perform(driver)
                self.journaled.is_step = True
                return await self.journaled.run(driver, self._call, lambda: self._load_or_perform(driver))
        finally:
            await wait_for_cancellation(self._state, driver, self._call)

    async def _load_or_perform(self, driver: Driver) -> Any:
        """Wait until no other call with this key is running. Then return the stored result, or call the function."""
        running = self._state.running_steps
        ended = Future[None]()
        while True:
            # `setdefault` claims the key atomically, also between threads.
            first = running.setdefault(self._key, ended)
            if first is ended:
                break
            await driver.wait(first, RETRY_DELAY_S)
            self._state.raise_if_cancelled()
        try:
            value = await self.load(driver)
            if value is MISSING:
                return await self._perform(driver)
            if self.kind:
                self._state.calls.current().mark_reused()
            return value
        finally:
            del running[self._key]
            ended.set_result(None)

    async def load(self, driver: Driver) -> Any:
        """Return the stored result, or MISSING."""
        state = self._state
        may_be_stored = self._message.may_have_steps or self._key in state.saved_steps
        if not may_be_stored:
            return MISSING
        with state.replay.order.loading():
            if self._message.may_have_steps:
                step = await state.step_scan.get(driver, self._stored_as, state.ask_in_time)
            else:
                step = await driver.io(state.connection.io_thread, self._load)
        self.saved_ms = step.saved_ms
        value, why_repeated = await self._decode(driver, step)
        is_usable = value is not MISSING and not why_repeated
        decision = decisions.decide_step(was_saved=bool(step.saved_ms), is_usable=is_usable)
        if decision.action is Action.REPLAY:
            self._note_replayed(step, value)
            return value
        # An earlier attempt may already have run the step again, and stored that result under a further key.
        if why_repeated:
            repeated = await self._load_repeat(driver, step.saved_ms, why_repeated)
            if repeated is not MISSING:
                return repeated
        if decision.is_loss:
            self.lost_ms = step.saved_ms
            state.path.note_step_lost(step.saved_ms)
        return MISSING

    async def _decode(self, driver: Driver, step: job_pb2.GetStepResponse) -> tuple[Any, str]:
        """Return the result or MISSING, and the reason why this call cannot use that result, if any."""
        if not step.HasField("result"):
            return MISSING, ""
        try:
            result, changes = detach(step.result)
            # Evaluating annotations is slow, and plain JSON names no class that they could help to find.
            hint = return_hint(self._function.func) if codec.is_tagged(result) else Any
            value = codec.decode(result, hint)
        except Exception as error:  # noqa: BLE001  the code may have changed since; the step is safe to repeat
            name = self._call.name
            log.warning("the stored result of step %r cannot be read, so the step runs again: %s", name, error)
            return MISSING, ""
        if self.journaled is None:
            return value, ""
        other = self.journaled.changes.list_other_inputs(changes)
        # The later turns of a loop would still replay their answers to the old result.
        is_in_loop = self._call.loop.stand_in is not None
        if why := await check_inputs(self._state, driver, self._call, other, can_run_again=not is_in_loop):
            return value, f"because {why}"
        lost = await self.journaled.changes.load(driver, changes)
        return value, lost and f"to repeat what it has changed in {lost}"

    async def _load_repeat(self, driver: Driver, lost_ms: int, why: str) -> Any:
        """Move on to the step's next key, because the result under the present one has other inputs or lost changes.

        Return the result that an earlier repeat has stored under the new key, or MISSING.
        """
        assert self.journaled is not None
        self._state.path.note_step_lost(lost_ms)
        self._repeats += 1
        self._stored_as = f"{self._key}-repeat-{self._repeats}"
        self.journaled.changes.store_as(self._stored_as)
        self.journaled.changes.forget()
        value = await self.load(driver)
        if value is MISSING and not self.saved_ms:
            log.warning("step %r runs again, %s", self._call.name, why)
        return value

    def _note_replayed(self, step: job_pb2.GetStepResponse, value: object) -> None:
        state = self._state
        state.saved_steps.add(self._key)
        arguments = (*self._function.args, *self._function.keywords.values())
        state.account.note_replayed(is_poll=is_pending_poll(self._call.name, value, arguments))
        state.facts.note_replay(self._key)
        if self.journaled is not None:
            self.journaled.note_stored(step.saved_ms, step.position)

    async def _prepare(self, driver: Driver) -> None:
        """Return when the function may start. Raise if the run ends, waits or is stopped before this step."""
        if self.journaled is not None:
            await self.journaled.wait_for_state(driver, self._call)
            # A tool that wraps a step or an effect leaves this check to that inner call, which may only be replayed.
            if not self._call.is_wrapper:
                await check_may_start(self._state, driver, self._call, self.journaled)
        self._state.raise_if_cancelled()
        # The handler may have caught AwaitingApproval, and this step could rest on the missing result.
        if self._state.has_raised_wait:
            self._state.check_not_waiting(self._call)
        # This attempt has replayed an error that an operator has since settled, so the next may not need this step.
        if self._state.replay.outdated:
            self._state.check_not_stopped(self._call)
        # Only the journal can show a replay which of several identical calls this result belongs to.
        if self.journaled is not None and self.journaled.may_be_confused:
            is_saved = await self._state.replay.save(driver)
            self._lacks_place = bool(self.journaled.entry.stamp) and not is_saved

    async def _perform(self, driver: Driver) -> Any:
        """Call the function, store its result and return it."""
        await self._prepare(driver)
        self._state.account.note_performed()
        started_at = time.monotonic()
        function: Callable[[], Any] = self._function
        if self.journaled is not None:
            function = self.journaled.changes.watch(function)
        run = self._state.active
        (value, self._call.own_error, cancelled), saw_stop = await run.seen_stops.call(driver, function, is_step=True)
        # If Tenure has rejected an inner call, the step fails even if it caught that. Its replay would skip that call.
        failure = first_error(self._call.own_error, self._call.rejection)
        if failure is None and saw_stop:
            failure = run.explain_return(f"step {self._call}")
        if failure is None and self._state.facts.doubts:
            failure = self._stop_for_caught_doubt()
        if failure is not None:
            raise cancelled or failure
        if cancelled is None:
            self._state.unawaited.check_step_result(self._call.name, value)
            if self.lost_ms and not self._repeats and self.journaled is not None:
                await self.journaled.changes.hold_if_changed_again(driver)

        # The step's creator can exclude a result from storage, so that the next attempt calls the function again.
        if cancelled is None and not self._keeps(value):
            return value
        request = self._make_save_request(value, started_at)
        if self.journaled is not None and self.journaled.changes.is_lost:
            # A repeat whose changes are lost again is useless. Under the original key, it takes no further space.
            request.key = self._key
        # Finish saving even if the caller is cancelled, because the result was expensive to compute.
        _, error, cancelled_later = await driver.finish(self._state.connection.io_thread, lambda: self._save(request))
        raised = first_error(cancelled_later, cancelled, error)
        if raised is not None:
            raise raised
        # Only the journal tells a replay in which order to restore the changes of parallel calls.
        if self.journaled is not None and self.journaled.changes.depends_on_order:
            await self._state.replay.save(driver)
        return value

    def _stop_for_caught_doubt(self) -> errors.RecordUnknown | None:
        """Stop the attempt if the function has left an effect in doubt, and return the error for the caller."""
        is_in_effect = any(each.has_begun for each in self._call.with_parents())
        decision = decisions.decide_step_result(self._state.facts, call_id(self._key), is_in_effect=is_in_effect)
        if decision.action is not Action.STOP:
            return None
        self._state.stop_effects(decision.why)
        return errors.RecordUnknown(decision.why, reason="RECORD_UNKNOWN")

    def _make_save_request(self, value: object, started_at: float) -> job_pb2.SaveStepRequest:
        """Return the request that saves the step, without its result if that cannot be stored."""
        request = job_pb2.SaveStepRequest(
            run_id=self._message.run_id,
            token=self._message.token,
            key=self._stored_as,
            name=shorten(self._call.name, NAME_BYTES_MAX),
            detail=self._call.detail,
            duration_ms=round((time.monotonic() - started_at) * 1000),
        )
        try:
            result = codec.encode(value)
            request.result = result if self.journaled is None else self.journaled.changes.attach_to(result)
        except Exception as error:  # noqa: BLE001  the caller gets the value even if encoding it fails
            self._drop_result(request, errors.format_error(error))
        if self._lacks_place:
            self._drop_result(request, "a failed call has the same key, and the order of calls is not stored")
        if len(request.result) > RESULT_BYTES_MAX:
            why = f"it has {len(request.result):,} bytes, and the limit is {RESULT_BYTES_MAX:,}. {STORE_ELSEWHERE}"
            self._drop_result(request, why)
            if self.lost_ms:
                self._note_oversized_repeat(why)
        return request

    def _note_oversized_repeat(self, why: str) -> None:
        """Note that every attempt pays for this step. Its first call does not show that, as it may fill a cache."""
        facts = self._state.facts
        explanation = f"every attempt repeats {self._call}, because its result is not stored: {why}"
        facts.oversized_repeat = facts.oversized_repeat or explanation
        self._state.paid_again.add(self._key)
        tool = self._call.parent
        if tool is not None and tool.is_wrapper:
            self._state.paid_again.add(tool.key)

    def _drop_result(self, request: job_pb2.SaveStepRequest, why: str) -> None:
        log.warning("the result of step %r is not stored, so a later attempt repeats the step: %s", request.name, why)
        request.result = b""
        request.not_stored = shorten(why, NOT_STORED_BYTES_MAX)
        self._state.path.note_step_not_stored()
        self._state.replay.note_unreplayable(f"the result of {self._call} is not stored ({request.not_stored})")
        self.is_dropped = True
        if self.journaled is not None:
            self.journaled.changes.note_failure()

    # ---- on the I/O thread ---------------------------------------------------------------------------------------

    async def _load(self) -> job_pb2.GetStepResponse:
        request = job_pb2.GetStepRequest(run_id=self._message.run_id, key=self._stored_as)
        return await self._persist(GET_STEP, request)

    async def _save(self, request: job_pb2.SaveStepRequest) -> None:
        await self._state.replay.save_bypassed(IN_LOOP, call_id(self._key))
        try:
            await self._persist(SAVE_STEP, request)
        except (errors.RunEnded, *UNANSWERED):
            raise
        except errors.TenureError as error:
            if not request.not_stored:
                self._drop_result(request, str(error))
                await self._save(request)  # Saving the result failed, so try to record the step without its result.
        else:
            self._state.saved_steps.add(self._key)
            # Repeating a lost step, or saving one without its result, is no progress (_durable/endings.py).
            was_lost = bool(self.lost_ms)
            if not was_lost and not self.is_dropped:
                self._state.replay.has_new_step = True

    async def _persist(self, kind: Kind[Any, T], request: Message) -> T:
        """Send a request until it is answered."""
        return await persist(self._message, self._state.remaining, lambda: self._state.ask(kind, request))
