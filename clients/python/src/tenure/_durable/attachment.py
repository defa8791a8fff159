"""Attaches steps and effects to a run: before its handler starts, or in any thread at its first call."""

from __future__ import annotations

import sys
from contextvars import Context
from weakref import WeakValueDictionary

from tenure._base.marks import HandedOver
from tenure._base.runtime.drivers import IN_LOOP, Driver
from tenure._durable import endings, oversized
from tenure._durable.calls import Call, current_call
from tenure._durable.facts import CHECKPOINT
from tenure._durable.journal.locations import find_location
from tenure._durable.state import RunState
from tenure._inspection.identity.arguments import describe_arguments
from tenure._inspection.long_lived import LongLived
from tenure._jobs import views
from tenure._jobs.active_run import ActiveRun, DurableCalls
from tenure._session.records.records import Admission
from tenure.v1 import job_pb2

# By the id of their run. An ended run lets go of its state, but a call that outlives it must still find the same one.
_states: WeakValueDictionary[int, RunState] = WeakValueDictionary()


def attach(run: ActiveRun) -> RunState:
    """Return the one state of a run's steps and effects."""
    if (state := _states.get(id(run))) is not None:
        return state
    with run.attaching:
        if (state := _states.get(id(run))) is None:
            state = RunState(run)
            state.path.handler_thread = run.handler_thread
            run.calls.describe_arguments = describe_arguments
            if run.ended:
                state.end()
            else:
                run.durable = _Attached(state)
            if run.has_loaded_checkpoint:
                state.facts.note_checkpoint_loaded()
            _states[id(run)] = state
    return state


def enter(run: ActiveRun, handler: object) -> None:
    """Attach in the context in which the handler is about to start."""
    current_call.set(None)
    state = attach(run)
    state.path.handler_thread = run.handler_thread
    find_location()
    if run.started:  # Its plain handler has returned a coroutine.
        return
    state.long_lived = LongLived(handler)
    # A replay searches before the handler can add objects. A first attempt rarely needs the search, and puts it off.
    state.changes.find_reachable = state.long_lived.find
    if run.message.may_have_steps or run.message.has_effects:
        state.changes.older.update(state.long_lived.find())
    if "tenure._models.loops.tools" in sys.modules:  # Only an adapter's tools ask.
        state.long_lived.note_functions(state.connection)


def current_run() -> RunState | None:
    """Return the state for `views.current_run`."""
    return None if (run := views.current_run()) is None else attach(run)


def find_run() -> RunState | None:
    """Return the state for `views.find_run`."""
    return None if (run := views.find_run()) is None else attach(run)


async def admit_key(run: ActiveRun, key: str, caller: Context) -> Admission:
    """Put a key on the run's path, inside the steps and effects that are open in the ``caller``'s context."""
    return await attach(run).admit(IN_LOOP, caller.run(Call, key))


class _Attached(DurableCalls):
    def __init__(self, state: RunState) -> None:
        self._state = state

    def list_enclosing_calls(self) -> list[object]:
        call = current_call.get()
        open_calls = self._state.active.activity.calls
        return [] if call is None else [each for each in call.with_parents() if each in open_calls]

    @property
    def oversized_repeat(self) -> str:
        return self._state.facts.oversized_repeat

    @property
    def kept_error(self) -> str:
        return self._state.kept_error

    @property
    def first_occurrence(self) -> str:
        call = current_call.get()
        return (
            ""
            if call is None
            else next((each.first_occurrence for each in call.with_parents() if each.first_occurrence), "")
        )

    def note_checkpoint_loaded(self) -> None:
        self._state.facts.note_checkpoint_loaded()

    async def prepare_checkpoint(self, driver: Driver) -> None:
        # A handler may have caught the error of a stop, a hand-over or a wait for approval, and continued.
        self._state.check_not_stopped(Call("", "the checkpoint"))
        if error := self._state.unfinished.find_error():
            raise error
        if self._state.stopping.stopped_before:
            raise HandedOver("the checkpoint was not saved, because another replica continues the run")
        if self._state.has_raised_wait:
            self._state.check_not_waiting(Call("", "run.checkpoint"))
        if self._state.message.has_path:
            await self._state.replay.save_bypassed(driver, CHECKPOINT)

    def commands_of_call(self) -> set[object]:
        return set() if (call := current_call.get()) is None else call.commands

    def reject(self, error: BaseException) -> None:
        self._state.reject(error)

    async def check_success(self) -> BaseException | None:
        return await endings.check_success(self._state)

    def choose_requests(self) -> tuple[list[job_pb2.ActionRequest], str]:
        return endings.choose_requests(self._state), self._state.replay.why_unreplayable

    async def close_journal(self, error: BaseException | None) -> bool:
        return await endings.close_journal(self._state, error)

    async def give_up(self, error: BaseException) -> bool:
        return await oversized.give_up(self._state, error)

    def end(self) -> None:
        self._state.end()
