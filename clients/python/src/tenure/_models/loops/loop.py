"""One run of an agent, as steps and effects. An adapter passes each model call and each tool call through a `Loop`.

Rules
  * A model call is a step, identified by its loop (identity.py) and its turn. A turn that is asked again starts a new
    branch, so the later turns of the old one are not replayed.
  * If a turn is missing although effects have followed it, the occurrence is held.
  * A tool call is identified by its turn, its index, its name and its arguments. tools.py records it.
  * What a tool changes in the loop's state is part of its result (_inspection/changes).
  * An error of the model or of a tool is journaled like a step's, so a replay comes to the same fallback.
  * A kill, a deferral, a doubt or any other error of Tenure *stops* the loop: every later call raises it too.
  * A tool's exception waits for the other running tools, because a framework would cancel them and leave them in doubt.

With `IN_LOOP`, the functions that an adapter passes are async. With `IN_THREAD` they are plain, and the adapter wraps
each method in `run_blocking`.

A *turn* is one model call. numbering.py defines seats.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from tenure._base import errors
from tenure._base.marks import Suspension
from tenure._base.raised import first_error
from tenure._base.runtime.drivers import Driver, bind_work, call_either
from tenure._base.tracebacks import identify_error
from tenure._durable.attachment import find_run
from tenure._durable.calls import Call, LoopScope, call_id, current_call
from tenure._durable.effects import FINGERPRINT_DIGITS
from tenure._durable.inputs import Sources
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.records import check_inputs
from tenure._durable.restoring.omitted_changes import hold_if_skipped, hold_unless_accepted
from tenure._durable.state import RunState
from tenure._durable.steps import MISSING, Step
from tenure._inspection.changes.tracker import Root, Watch
from tenure._inspection.identity.arguments import digest
from tenure._jobs import leftovers
from tenure._models.loops.dependencies import Dependencies
from tenure._models.loops.identity import digest_texts
from tenure._models.loops.numbering import Numbering, Seat
from tenure._models.loops.prompts import Prompt
from tenure._models.loops.shared_data import identify_data, remember_data
from tenure._models.loops.tools import ADAPTER, Kind, ToolCall, find_stop, freeze_variables, tool_key
from tenure._session.records.records import begin_record
from tenure.v1 import job_pb2

POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class Framework:
    # The exceptions with which a tool answers the model. They cause no doubt.
    answers: tuple[type[Exception], ...] = ()
    # The classes of the context that the framework passes to tools. In a decorated function, one stands for its loop.
    contexts: tuple[type, ...] = ()
    # If a loop has several inputs, its data is a dict. This returns the name that ``varies`` has for each key.
    name_field: Callable[[str], str] = str


class Loop:
    @classmethod
    def start(
        cls,
        framework: Framework,
        agent: str,
        messages: Iterable[object],
        data: object = None,
        key: object = None,
        *,
        state: Mapping[str, object] | None = None,
        counters: Mapping[str, object] | None = None,
        inputs: Mapping[str, object] | None = None,
        varies: Sequence[str] = (),
    ) -> Loop | None:
        """Return a loop, or None outside a run. Call this in the context from which the agent was started.

        ``messages`` has the user's and the model's messages so far, as plain data without times or generated IDs.
        ``data`` is what the application passes to the tools. Together they identify the loop, unless it has a ``key``.

        ``state`` maps stable names to the live objects whose changes are stored with a tool's result. ``counters`` does
        the same for objects such as the model usage: a replay adds up their numbers, and they never cause a hold.

        ``inputs`` has the data by the names that ``varies`` uses, if it is more than the state.
        """
        if (run := find_run()) is None:
            return None
        run.changes.release_unused()
        try:
            parts: list[Any] = [digest_texts(messages), identify_data(run, data)] if key is None else ["key", key]
            subject = digest(parts)
        except (TypeError, ValueError, RecursionError) as error:
            message = f"the loop of agent {agent!r} cannot be identified ({error}). Pass a key= that returns plain data"
            raise run.reject(errors.UnsupportedType(message, facts={"field": "key"})) from None

        # A handler with a loop is written for replays, so a stopping replica may hand it over.
        run.stopping.has_loop = True
        if key is not None:
            with suppress(Exception):
                remember_data(run, data)
        loop = cls(run, framework, agent or "agent", subject, key)
        loop.varies = varies
        loop._roots = loop._with_roots(state)
        if key is None:
            sources = Sources((state or {}) if inputs is None else inputs, varies=varies, decorator=ADAPTER)
            own = run.read_inputs(Call("", f"the agent {loop._agent!r}"), sources, is_loop=True)
            objects = [each.value for each in loop._roots]
            loop._dependencies = Dependencies(run, loop._call, own, objects, parts[0], parts[1], framework.name_field)
        loop._roots = loop._with_roots(counters, is_counter=True)
        return loop

    def __init__(self, run: RunState, framework: Framework, agent: str, subject: str, key: object) -> None:
        self._run = run
        self._framework = framework
        self._agent = agent
        self._key = key
        # The parent of the loop's turns and tools. It gets its key when the loop takes a seat.
        self._call = Call("", agent)
        self._call.is_open = False
        self._numbering = self._find_numbering(subject)
        self.varies: Sequence[str] = ()
        self._dependencies: Dependencies | None = None
        self._has_subject = False  # True once the dependencies have chosen the numbering

        self._seat: Seat | None = None  # taken by the first call
        self._turn = 0  # the number of finished turns
        self._branch = 0  # the fencing token of the run that has asked the last turn. The next turn's key includes it.
        self._has_asked = False  # True once a turn has gone to the model, so that no later one can be lost
        self._roots = self._call.loop.roots
        self._started_at = run.session.clock()
        self._pending: Call | None = None  # the first turn of a response that is not final yet
        self._tools: set[Future[None]] = set()  # the ends of the running tools
        self._shows_wait = False  # True while a failed tool is shown as waiting for those
        self._stop: BaseException | None = None
        # The end of the call that is taking the seat. This is a dict because ``setdefault`` is atomic among threads.
        self._entering: dict[None, Future[None]] = {}
        # An adapter sets this if its framework has restored the conversation from a checkpoint. It gets a stored
        # response, and returns None if the conversation lacks it. Otherwise it returns the index, the name and the
        # arguments of each tool call that the framework may not make again.
        self.restored: Callable[[Any], Iterable[tuple[int, str, object]] | None] | None = None

    def _find_numbering(self, subject: str) -> Numbering:
        parent = self._call.parent
        identity = digest([self._agent, subject, "" if parent is None else call_id(parent.key)])[:32]
        numbering: Numbering = (parent or self._run.root).loops.setdefault(identity, Numbering(identity, self._agent))
        return numbering

    async def _choose_numbering(self, driver: Driver) -> None:
        """Go back to a failed or a recorded loop whose dependencies differ only where they may."""

        async def is_recorded(subject: str) -> bool:
            return await self._find_numbering(subject).has_seats(self._run, driver)

        if self._dependencies is None or self._has_subject:
            return
        for numbering in self._list_siblings():
            failed = numbering.find_failed(self._dependencies)
            # Release 0.10.0 has recorded a second try as another loop if tools had changed its subject.
            if failed and (numbering is self._numbering or not await self._numbering.has_seats(self._run, driver)):
                self._numbering = numbering
                self._dependencies = failed
                break
        else:
            self._numbering = self._find_numbering(await self._dependencies.choose_subject(driver, is_recorded))
        self._has_subject = True

    def _list_siblings(self) -> list[Numbering]:
        return list((self._call.parent or self._run.root).loops.values())

    def note_tools(self, functions: Iterable[object]) -> None:
        """Take the user's functions of an agent's tools. An adapter calls this before any of them runs."""
        for each in functions:
            freeze_variables(each, self.varies)

    def predates(self, value: object) -> bool:
        """Return whether an object is known to have existed before this attempt."""
        return id(value) in self._run.changes.older

    def _with_roots(self, state: Mapping[str, object] | None, *, is_counter: bool = False) -> tuple[Root, ...]:
        """Return the loop's roots, plus a new root for each object in ``state`` that is not among them."""
        # A root's name includes the number of enclosing tools, because a sub-agent uses the same names as its parent.
        depth = sum(each.is_tool for each in self._call.with_parents())
        roots = list(self._roots)
        for name, value in (state or {}).items():
            is_new = all(each.value is not value for each in roots)
            if is_new:
                roots.append(Root(f"{depth}:{name}", value, self._run.changes.identity, is_counter=is_counter))
        # ``first`` has a root's mutable objects. A root without any needs no watching.
        return tuple(each for each in roots if each.first)

    def check(self) -> None:
        """Raise the error that has stopped the loop. An adapter calls this before the framework returns a result."""
        if self._stop is not None:
            raise self._stop

    async def finish(self, driver: Driver) -> None:
        """Record that the loop is over. An adapter calls this before the handler gets the loop's result."""
        self.check()
        self._run.changes.release_unused()
        if self._seat is not None:
            with self._inside(self._call.parent):
                await self._numbering.finish(self._run, driver, self._seat)

    def fail(self, error: BaseException) -> None:
        """Note an error of the loop. An adapter calls this if the framework itself raises."""
        stop = find_stop(error)
        # A cancellation does not stop the loop, because a framework may cancel one call after a timeout and continue.
        if isinstance(stop, Exception | Suspension):
            self._stop = first_error(self._stop, stop)
            self._link_stop_to_calls(stop, error)
        if self._seat is not None:
            self._seat.is_taken = False  # If the handler tries the loop again, it replays this one.
            if self._dependencies is not None:
                self._dependencies.note_failure()
                self._seat.failed = self._dependencies

    def _link_stop_to_calls(self, stop: BaseException, error: BaseException) -> None:
        """Record that the calls which have raised ``error`` have also raised ``stop``, which ``error`` wraps.

        The handler receives only ``stop``, and the journal must still find the calls behind that error.
        """
        with self._run.replay.lock:
            entries_by_error = self._run.replay.raised
            stop_id = identify_error(stop)
            failed_entries = list(entries_by_error.get(identify_error(error), ()))
            entries_by_error.setdefault(stop_id, failed_entries)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Enclose framework code. If the loop stops, raise that error, even if the code has caught or wrapped it."""
        self.check()
        try:
            yield
        except BaseException as error:
            self.fail(error)
            # The stop must not replace a cancellation or a suspension.
            if isinstance(error, Exception):
                self.check()
            raise
        self.check()

    # ---- model calls -------------------------------------------------------------------------------------------------

    async def turn(
        self,
        driver: Driver,
        ask: Callable[[], Any],
        prompt: str = "",
        tokens: Callable[[Any], int] = lambda _: 0,
        *,
        built: str = "",
        is_agent_new: bool = False,
        is_pending: Callable[[Any], bool] = lambda _: False,
    ) -> Any:
        """Return the next turn's stored response, or call ``ask`` and store its result.

        ``prompt`` is the system prompt. `Prompt` describes ``built`` and ``is_agent_new``.
        ``tokens`` reads the model tokens of a response. They are shown if no meter has counted the turn.
        ``is_pending`` returns True for a background response that later turns poll.
        """
        run = self._run

        async def ask_model() -> list[Any]:
            """Return the turn's result: the fencing token that names its branch, and the model's response."""
            # ``call`` and ``weak_step`` are those of the current pass through the loop below.
            if call.key in run.unstored_results:
                # An earlier try in this attempt has paid for the turn, but its result could not be stored.
                return run.unstored_results[call.key]
            await self._hold_if_lost(driver, call, weak_step.lost_ms)
            response = await call_either(ask)
            self._show_unmetered_tokens(response, tokens)
            return [run.token, response]

        await self._enter(driver, Prompt(prompt, built, is_agent_new))
        self._numbering.has_turns = True
        with self._inside(self._call):
            assert self._seat is not None
            # `fail` frees the seat, but a framework may continue the loop after an error.
            self._seat.is_taken = True
            while True:
                # One pass is enough, unless the turn replays the start of a discarded background response.
                call = self._next_turn()
                step = await self._make_step(driver, call, ask_model)
                # The step refers to `ask_model`. A cycle would keep the whole request until a garbage collection.
                weak_step = weakref.proxy(step)
                recorded = await step.run(driver)
                self._branch, response = recorded
                is_usable = await self._track_pending(driver, call, is_pending=is_pending(response))
                if is_usable:
                    break
                # The recorded background response has failed, so ask again on a new branch.
                self._branch = int(call_id(call.key), 16)  # Any number that no run has as its token will do.
        if step.is_dropped:  # The result was not stored. Keep it, in case this attempt tries the loop again.
            run.unstored_results[call.key] = recorded
        self._turn += 1
        return response

    def _show_unmetered_tokens(self, response: object, count_tokens: Callable[[Any], int]) -> None:
        entry = self._run.calls.current()
        with suppress(Exception):  # A model need not state its usage.
            is_metered = bool(entry.message.cost.tokens)
            if not is_metered:
                entry.charge(usd_micros=0, tokens=max(count_tokens(response), 0))

    async def _track_pending(self, driver: Driver, turn: Call, *, is_pending: bool) -> bool:
        """Remember which turn has started a background response. Return False if that response was discarded."""
        if not is_pending:
            self._pending = None
            return True
        if self._pending is not None:  # This turn has only polled the response.
            return True

        self._pending = turn
        if await self._was_discarded(driver, turn):
            self._pending = None
            return False
        return True

    async def _make_step(self, driver: Driver, call: Call, ask_model: Callable[[], Any]) -> Step:
        """Return the step of a model turn, once it has entered the journal."""
        call.is_model = True
        self._call.ended_tools = {}  # Forget the tools of the previous turn.
        step = Step(self._run, call, bind_work(driver, ask_model))
        step.kind = job_pb2.CALL_KIND_MODEL
        step.arguments = None
        step.journaled = await JournaledCall(self._run, call.key).enter(driver)
        step.journaled.records_errors = True
        step.journaled.timed_since = self._started_at
        return step

    async def discard_pending(self, driver: Driver) -> None:
        """Record that the pending response has failed, so that the next try of the loop asks for a new one."""
        if self._pending is not None:
            await self._discard_step(self._pending).run(driver)

    async def _was_discarded(self, driver: Driver, turn: Call) -> bool:
        """Return whether the background response that ``turn`` has started has failed, and may be requested again."""
        failed_turn = await self._discard_step(turn).load(driver)
        if failed_turn is MISSING:
            return False
        # The journal keeps the failure if an effect has followed it. The replay must then fail in the same way, and
        # must not request a new response.
        with self._run.replay.lock:
            must_replay_failure = any(each.has_failed for each in self._run.replay.journal.list_unclaimed(failed_turn))
        return not must_replay_failure

    def _discard_step(self, turn: Call) -> Step:
        """Return the hidden step that marks the background response of ``turn`` as failed.

        The step's result is the id of the later turn whose poll has found the failure.
        """
        call = Call(f"{turn.key}-failed", turn.name, turn.detail)
        step = Step(self._run, call, functools.partial(call_id, self._next_turn().key))
        step.kind = None
        return step

    def _next_turn(self) -> Call:
        """Return the call of the next turn. This does not advance the loop."""
        which = digest([self._call.key, self._turn, self._branch])[:32]
        return Call(self._run.key(f"turn-{which}"), self._agent, f"turn {self._turn + 1}")

    async def _hold_if_lost(self, driver: Driver, call: Call, lost_ms: int) -> None:
        """Hold the occurrence and raise RecordUnknown if this turn's response is lost although effects followed it."""
        run = self._run
        # The hold has its own key. Otherwise its record, once settled, would be loaded as the turn's response.
        call = Call(f"{call.key}-lost", call.name, call.detail)
        if self._has_asked:  # An earlier turn has gone to the model, so this turn is new and cannot be lost.
            return
        admission = await run.path.find_lost_turn(driver, call, self._call, lost_ms)
        if admission:
            run.stop_effects(admission.hold)  # The handler may catch the error below, and start a fallback.
            await driver.io(
                run.connection.io_thread,
                lambda: begin_record(run.connection, call.key, name=call.name, detail=call.detail, admission=admission),
            )
            raise errors.RecordUnknown(admission.hold, reason="RECORD_UNKNOWN")
        self._has_asked = True

    # ---- tool calls --------------------------------------------------------------------------------------------------

    async def tool(
        self,
        driver: Driver,
        index: int | str,
        name: str,
        arguments: object,
        kind: Kind,
        invoke: Callable[[], Any],
        tell: Callable[[Exception], Any],
        *,
        state: Mapping[str, object] | None = None,
        function: object = None,
    ) -> Any:
        """Return the result of a tool call of the last turn, or a `Told`.

        ``arguments`` are the model's, as JSON data. ``invoke`` runs the tool, and raises the tool's own exceptions. It
        can also return a `Told`. ``tell`` gets an exception, and returns what the framework tells the model. It raises
        if the framework would. Both return values that a step can store. ``state`` adds to the loop's, for this call.
        ``function`` is the user's own, whose database connections are checked for open transactions.
        """
        done = Future[None]()
        self._tools.add(done)
        try:
            await self._enter(driver, Prompt())
            with self._inside(self._call):
                which = digest([self._call.key, self._turn, index, name, arguments])
                call = ToolCall(self._run, which, name, arguments, invoke, tell, self._with_roots(state))
                call.function = function
                return await call.run(driver, kind, self.fail, self._started_at)
        except (Exception, Suspension):
            # On this error, the framework would cancel the other tools and leave them in doubt. Let them finish first.
            self._tools.discard(done)  # This call must not wait for itself.
            await self._wait_for_tools(driver)
            raise
        finally:
            self._tools.discard(done)
            done.set_result(None)

    async def _wait_for_tools(self, driver: Driver) -> None:
        run = self._run
        shown_at = run.session.clock() + leftovers.TASKS_WAIT_S
        with ExitStack() as showing:
            while (running := list(self._tools)) and run.valid:  # Other threads change the set.
                if run.session.clock() >= shown_at and not self._shows_wait:
                    self._shows_wait = True
                    showing.callback(setattr, self, "_shows_wait", False)
                    showing.enter_context(run.calls.waiting("steps", run.calls.current()))
                await driver.wait(running[0], POLL_S)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Enclose code in which the framework adds a finished tool call to its counters, such as its usage.

        Without this block, that change would be attributed to the other tools that are still running.
        """
        tracker = self._run.changes
        parent = next((each.watch for each in self._call.with_parents() if each.watch is not None), None)
        counters = [each for each in self._roots if each.is_counter]
        # The block's changes are attributed to this watch, which is then dropped without being stored.
        watch = Watch(self._call.key, counters, parent, is_wrapper=False, ended_tools={}, stored_as=self._call.key)
        with tracker.lock:
            tracker.open(watch)
            watch.in_slice = True
        try:
            yield
        finally:
            with tracker.lock:
                if not tracker.is_only_watch(watch):  # Otherwise no call could get the changes.
                    tracker.collect(watch)
                tracker.close(watch)

    # ---- both --------------------------------------------------------------------------------------------------------

    async def enter(self, driver: Driver, prompt: Prompt) -> None:
        """Identify the loop by its first turn's prompt. An adapter calls this if another call precedes that turn."""
        # Release 0.4.0 recorded such loops with an empty prompt. Use an empty prompt again to continue one of them.
        is_older = await self.is_recorded_without_input(driver, Prompt())
        await self._enter(driver, Prompt() if is_older else prompt)

    async def _enter(self, driver: Driver, prompt: Prompt) -> None:
        """Give the loop its seat among the loops of its identity (numbering.py), unless it has one."""
        self.check()
        # A loop that continues a conversation can start with parallel tools. The first caller takes the seat, and the
        # others wait for that caller.
        while self._seat is None:
            mine = Future[None]()
            first = self._entering.setdefault(None, mine)
            if first is not mine:
                await driver.wait(first, POLL_S)
                continue
            try:
                with self._inside(self._call.parent):
                    await self._choose_numbering(driver)
                    if self._seat is None:  # Another thread may have taken it since the check above.
                        self._seat = await self._resume(driver)
                    if self._seat is None:
                        self._seat = await self._take(driver, prompt)
            finally:
                self._entering.clear()
                mine.set_result(None)

    async def is_recorded_without_input(self, driver: Driver, prompt: Prompt) -> bool:
        """Return whether a free seat has this prompt, and no free seat has stored the input of its prompt.

        Callers use this to recognize a loop of release 0.4.0, which stored no input.
        """
        with self._inside(self._call.parent):
            await self._choose_numbering(driver)
            free = await self._numbering.list_free(self._run, driver)
        has_recorded_input = any(each.has_stored_input for each in free)
        if has_recorded_input:
            return False
        return any(each.prompt == prompt.digest_for_key() for each in free)

    async def _take(self, driver: Driver, prompt: Prompt) -> Seat:
        """Take a recorded or a new seat. Show a notice if it was recorded with another prompt."""
        run = self._run
        has_key = self._key is not None
        is_alone = not any(each.has_turns for each in self._list_siblings() if each is not self._numbering)
        inputs = None if self._dependencies is None else self._dependencies.inputs
        seat = await self._numbering.take(run, driver, None if has_key else prompt, inputs, is_alone=is_alone)
        self._adopt_seat(seat)
        try:
            if other := seat.list_other(inputs):
                about = Call(run.key(f"loop-{self._call.key}"), f"the agent {self._agent!r}")
                about.inputs = inputs
                await check_inputs(run, driver, about, other)
            if not has_key and seat.has_changed(prompt):
                run.calls.notice(job_pb2.CALL_NOTICE_OTHER_PROMPT, self._agent, "", self._call.key)
                # Today's date stays a notice, as any retry can pass midnight. Other input can name another customer.
                if seat.has_other_input(prompt) and not self._numbering.is_confirmed(seat):
                    await self._hold_for_prompt(driver)
        except BaseException:
            seat.is_taken = False  # Otherwise another try of the loop would record a new one.
            raise
        return seat

    async def _hold_for_prompt(self, driver: Driver) -> None:
        why = (
            f"the prompt of agent {self._agent} has changed in more than a date, so its recorded turns may be about "
            "other work. Accepting continues those turns under the new prompt. Load the prompt's data in a step, and "
            "create the agent outside the handler. Or name the work with the adapter's key=, but only once no such "
            "loop is unfinished, because a new key starts it again"
        )
        about = Call(self._run.key(f"loop-{self._call.key}"), self._agent)
        await hold_unless_accepted(self._run, driver, about, why)

    async def _resume(self, driver: Driver) -> Seat | None:
        """Continue a conversation that the framework has restored from a checkpoint, and return its seat.

        Each free seat is tried until the conversation has that seat's first turn. Return None if no seat matches.
        """
        if self.restored is None:
            return None
        run = self._run
        self._turn = 0
        self._branch = 0
        for seat in await self._numbering.list_free(run, driver):
            self._adopt_seat(seat)
            await self._skip_restored_turns(driver)
            has_skipped_turns = self._turn > 0
            if has_skipped_turns:
                seat.is_taken = True
                return seat
        return None

    async def _skip_restored_turns(self, driver: Driver) -> None:
        """Advance past each recorded turn that the restored conversation already has, and past its tool calls."""
        assert self.restored is not None
        run = self._run
        while True:
            step = Step(run, self._next_turn(), functools.partial(str))  # It is only loaded, so any function will do.
            recorded = await step.load(driver)
            if recorded is MISSING:
                return
            branch, response = recorded
            calls = self.restored(response)
            if calls is None:  # The conversation lacks this turn.
                return
            self._branch = branch
            self._turn += 1
            for index, name, arguments in calls:
                which = digest([self._call.key, self._turn, index, name, arguments])
                await self._skip_tool(driver, name, tool_key(run, which))

    async def _skip_tool(self, driver: Driver, name: str, key: str) -> None:
        """Count a tool call from the framework's checkpoint as replayed.

        The checkpoint lacks the call's changes to the loop's state, so a loop with state shows a notice. It is
        held if the call has stored such a change.
        """
        run = self._run
        run.facts.note_replay(key)
        if any(not each.is_counter for each in self._roots):
            with run.calls.recording(job_pb2.CALL_KIND_STEP, name, "", key, None) as entry:
                entry.mark_reused()
                run.calls.notice(job_pb2.CALL_NOTICE_STATE_NOT_RESTORED, name, "", key)
            with self._inside(self._call):
                await hold_if_skipped(run, driver, Call(key, name))

    def _adopt_seat(self, seat: Seat) -> None:
        """Give the loop's call the key and the scope that follow from a seat."""
        self._call.key = self._numbering.key_of(seat)
        shown = {"loop": self._call.key[:FINGERPRINT_DIGITS], "key": self._key}
        self._call.loop = LoopScope(self._framework.answers, self._framework.contexts, shown, self._roots, self.varies)

    @contextmanager
    def _inside(self, call: Call | None) -> Iterator[None]:
        """Make ``call`` the current call for the block, and pass the block's error to `fail`."""
        token = current_call.set(call)
        try:
            yield
        except BaseException as error:
            self.fail(error)
            raise
        finally:
            current_call.reset(token)
