"""An occurrence of a Python handler on the double of `tenure.testing.explore`."""

from __future__ import annotations

import asyncio
import contextvars
import copy
import json
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, closing, suppress
from typing import Any, cast

from tenure._api.run import Run, SyncRun, state_of
from tenure._base.marks import Suspension
from tenure._base.runtime.drivers import run_blocking
from tenure._base.runtime.spawned import SpawnTracker
from tenure._jobs.reports import Reports
from tenure._jobs.views import enter
from tenure._session.connection import causes
from tenure._session.connection.connection import Connection
from tenure.testing._explore.connection import MemoryConnection
from tenure.testing._explore.loop import SimulationLoop
from tenure.testing._explore.scenario import Crash
from tenure.testing._fake.checks import Rejected
from tenure.testing._fake.history import History, first_run
from tenure.testing._fake.lifecycle import FAILED, SUCCEEDED, Report
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2

from chaos.handlers import released
from chaos.handlers.events import Event, Kind
from chaos.handlers.interpreter import TICK_S, Interpreter
from chaos.handlers.on_call import UNEXPLAINED, Question, Status, attend
from chaos.handlers.services import Process, Sequence, Services
from chaos.handlers.trees import REFUND_PREFIX, Case, Each, Race, Turn, walk

# The quiet periods of a replay, which a handler waits out by polling. In a thread, that takes real time.
QUIET_IN_LOOP_S = (0.1, 0.5)
QUIET_IN_THREADS_S = (0.02, 1.0)
QUIET_ALONE_S = (0.0001, 0.0001)
PATH_NOTICES = (job_pb2.CALL_NOTICE_SKIPPED, job_pb2.CALL_NOTICE_OTHER_ARGUMENTS)
LOOP_NOTICES = {job_pb2.CALL_NOTICE_STATE_NOT_RESTORED: "state", job_pb2.CALL_NOTICE_OTHER_PROMPT: "prompt"}


def start(release: str | None = None, *, is_sync: bool) -> AbstractContextManager[Callable[[Case], list[Event]]]:
    return released.start(release, lambda case: _Occurrence(case, is_sync=is_sync))


def play_async(case: Case) -> list[Event]:
    return released.finish(_Occurrence(case, is_sync=False))


def play_sync(case: Case) -> list[Event]:
    return released.finish(_Occurrence(case, is_sync=True))


def has_race(case: Case) -> bool:
    return any(isinstance(node, Race) for node in walk(case.body))


def has_tasks(case: Case) -> bool:
    has_parallel_tools = any(isinstance(node, Turn) and len(node.tools) > 1 for node in walk(case.body))
    has_parallel_items = any(isinstance(node, Each) and node.mode != "loop" for node in walk(case.body))
    return has_parallel_tools or has_parallel_items or has_race(case)


def describe_doubt(record: dedup_pb2.Record, records: Mapping[str, dedup_pb2.Record]) -> Question:
    earlier = record.placement.stands_for
    tries = records[earlier].attempt if earlier in records else 0
    hold = (record.error or UNEXPLAINED) if earlier else ""
    return Question(record.key, record.name, record.detail, hold, f"{earlier} {tries}")


def build_resolution(receipt: str | None, *, new_path: bool = False) -> dedup_pb2.ResolveRecordRequest:
    if receipt is None:
        return dedup_pb2.ResolveRecordRequest(resolution=dedup_pb2.RESOLUTION_RETRY, new_path=new_path)
    return dedup_pb2.ResolveRecordRequest(
        resolution=dedup_pb2.RESOLUTION_COMPLETED, result=json.dumps(receipt).encode()
    )


def build_second_call() -> dedup_pb2.ResolveRecordRequest:
    return dedup_pb2.ResolveRecordRequest(resolution=dedup_pb2.RESOLUTION_FAILED, error="the calls are separate")


class _Connection(MemoryConnection):
    """Takes its faults from a case and not from a scenario, and lets the effects of threads overlap."""

    process: Process

    def too_late(self) -> bool:
        return self.process.is_dead

    async def call(self, kind: Any, request: Callable[[], Any], *, accept: Any = None, **_: Any) -> Any:
        message = request()
        is_read = kind.field in ("get_step", "get_record")
        pass_moment = self.process.check_alive if is_read else self.process.pass_moment
        with self.process.lock:
            pass_moment()
            try:
                response = self._apply(kind.field, message)
            except Rejected as rejected:
                raise rejected.for_caller() from None
            if self.report is None:
                pass_moment()
        value = response if accept is None else accept(self.session, response)
        if not self.io_thread.blocking:
            # Responses take different times, as they do if one needs a commit and another does not.
            await asyncio.sleep(self.process.count_ticks(getattr(message, "key", "")) // 2 * TICK_S / 2)
        return value

    def _apply(self, operation: str, request: Any) -> Any:
        store = self._store
        match operation:
            case "get_step":
                return store.read_steps(self._run, request)
            case "get_record":
                return store.read_records(request)
            case "begin_record":
                run = None if request.key.startswith(REFUND_PREFIX) else self._run
                return store.begin(request, self._run.tenant, self.session.id, run)
            case "save_step":
                store.save_step(self._run, request)
            case "complete_record":
                store.finish(store.records[request.key], dedup_pb2.RECORD_STATE_COMPLETED, request.result)
            case "fail_record":
                store.fail(store.records[request.key], request)
            case _:
                self.report = request
        return None


def _agree(*_: object) -> Any:
    """Stand in for the lambdas of the double, which cannot be pickled."""
    return True


class _Occurrence:
    def __init__(self, case: Case, *, is_sync: bool) -> None:
        self._services = Services(case)
        self.events = self._services.events
        self._is_sync = is_sync
        self._loop: SimulationLoop | None = None
        self._quiet_s = QUIET_IN_LOOP_S if not is_sync else QUIET_IN_THREADS_S if has_tasks(case) else QUIET_ALONE_S
        self._store = Store(now_ms=Sequence(), on_finished=_agree)
        self._store._next_revision = Sequence()
        self._store.page_items_max = 3  # so that a short replay has both buffered results and misses
        spec = job_pb2.JobSpec(retry=job_pb2.RetryPolicy(attempts_max=case.attempts_max))
        self._history = History(self._store, spec, first_run("generated", spec, 0), approve=_agree)
        self._history.run.feature_level = 9  # The doubles before 0.10.0 do not set it when an attempt starts.
        self._key = self._history.run.idempotency_key
        self._notices: set[int] = set()

    def resume(self, until: int) -> list[Event] | None:
        if self._is_sync:
            return attend(self._services.case, self, until)
        with closing(SimulationLoop()) as self._loop:
            history = attend(self._services.case, self, until)
        self._loop = None
        return history

    def advance(self) -> Status:
        report = contextvars.Context().run(self._attempt)
        for record in self._store.records.values():
            self._store.lose_owner(record)
        last = self._history.end_attempt(report)
        outcome = self._history.outcome
        has_failed = outcome.state == FAILED
        in_doubt = self._store.effects_in_doubt(self._key) if outcome.held else ()
        awaited = last.failure.actions if last.waits else ()
        loop_notices = [name for notice, name in LOOP_NOTICES.items() if notice in self._notices]
        return Status(
            state="succeeded" if outcome.state == SUCCEEDED else "failed" if has_failed else "continues",
            attempt=self._services.attempts,
            doubts=[describe_doubt(each, self._store.records) for each in in_doubt],
            requests=[Question(each.key, each.function, each.arguments) for each in awaited],
            has_effects_not_done=last.not_done > 0,
            has_notice=not self._notices.isdisjoint(PATH_NOTICES),
            loop_notices=loop_notices,
            error=last.failure.error,
        )

    def settle(self, key: str, receipt: str | None) -> None:
        self._store.resolve(self._store.records[key], build_resolution(receipt))
        self._history.continue_if_resolved()

    def accept(self, key: str, new_path: bool) -> None:
        self._store.resolve(self._store.records[key], build_resolution(None, new_path=new_path))
        self._history.continue_if_resolved()

    def allow(self, key: str) -> None:
        self._store.resolve(self._store.records[key], build_second_call())
        self._history.continue_if_resolved()

    def decide(self, key: str, approved: bool) -> None:
        # The double has approved the request at once.
        decision = next(each for each in self._history.run.decisions if each.key == key)
        decision.approved = approved
        decision.actor = "" if approved else "operator"

    def evict(self) -> bool:
        has_steps = bool(self._store.steps.get(self._key) or self._store.pages.get(self._key))
        if has_steps:
            self._store.evict_steps(self._key)
        return has_steps

    def retry(self, loss: int | None) -> Kind | None:
        self._history.retry()
        steps = list(self._store.steps.get(self._key, ()))
        if loss == 0 and self.evict():
            return "evicted"
        if loss and steps:
            drop_steps(self._store, self._key, steps[(loss - 1) % len(steps)])
            return "dropped"
        return None

    def _attempt(self) -> Report | None:
        message = self._history.start_attempt(self._services.attempts + 1)
        memory = _Connection(self._store, cast("Any", None), message, self._quiet_s)
        memory.options.strict = True  # for released clients before 0.10.0
        if self._loop and has_race(self._services.case):
            memory.session.clock = self._loop.time  # Replay measures the handler's timeouts.
        connection = cast("Connection", memory)
        view = Run(connection, memory.session, copy.deepcopy(message))
        run = state_of(view)
        memory.process = Process(self._services, view, lambda: run.cancel(causes.LOST))
        tracker = SpawnTracker()
        tracker.enter()
        outcome: Any = Future()

        async def handle() -> None:
            enter(view if self._loop else SyncRun.of(view))
            try:
                await Interpreter(memory.process, is_sync=self._loop is None).handle()
                outcome.set_result(None)
            except (Exception, Crash, Suspension, asyncio.CancelledError) as error:  # noqa: BLE001
                outcome.set_exception(error)

        if self._loop is None:
            run_blocking(handle())
        else:
            tracker.set_loop(self._loop)
            run.stop = cast("Callable[[], None]", self._loop.cancel_tasks)
            handler = self._loop.create_task(handle())
            # A worker cancels the tasks that a hand-over has left.
            cancel_tasks = self._loop.cancel_tasks
            handler.add_done_callback(lambda _: run.stopping.is_unwinding and cancel_tasks())
            while unfinished := asyncio.all_tasks(self._loop):
                self._loop.run_until_complete(asyncio.gather(*unfinished, return_exceptions=True))
        with suppress(Crash):
            memory.process.check_alive()
            memory.io_thread.run(lambda: Reports(connection).report_outcome(run, outcome))
        self._notices = {notice for notice, _ in run.calls.notices}
        run.end()
        return memory.report


def drop_steps(store: Store, occurrence: str, first_key: str) -> None:
    """Remove a step and those that were saved after it, as ``job retry --from-step`` does."""
    first = store._step_revisions[occurrence, first_key]
    store._require_effects_after(occurrence, first)
    steps = store.steps[occurrence]
    for key in [key for key in steps if store._step_revisions[occurrence, key] >= first]:
        del steps[key]
