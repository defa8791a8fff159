"""Runs a handler as the cluster would, attempt after attempt, and returns the outcome."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, TypedDict, TypeVar, Unpack, overload

from tenure._api.client import Client, connect, state_of
from tenure._api.jobs.calls import FINISH_TIMEOUT
from tenure._api.jobs.options import job_spec, wall_ms
from tenure._api.run import Run, SyncRun
from tenure._base import errors
from tenure._base.amounts import NOTHING, Cost, Dollars
from tenure._base.durations import Seconds, seconds
from tenure._base.job_values.encoding import encode_job_value
from tenure._base.names import group_name
from tenure._base.raised import result_of
from tenure._base.runtime.django_connections import share_transactions
from tenure._base.serialization import encode_value
from tenure._election.declarations import declaration_of
from tenure._jobs.handler_specs import specs_of
from tenure._jobs.handlers import check_handler
from tenure._models.metering.usage import micros, validate_tokens
from tenure._models.providers.outages import forget_models
from tenure._session.serving.handler_calls import is_async, returns_awaitable
from tenure.testing._fake.checks import UNSUPPORTED, Rejected, check_job_name
from tenure.testing._fake.history import History, first_run
from tenure.testing._fake.lifecycle import CANCELLED, FAILED, RETRYING, SUCCEEDED, Attempt, Outcome
from tenure.testing._fake.options import check_can_run, check_starting_deadline
from tenure.testing._fake.specs import check_spec, time_zone
from tenure.testing.cluster import cluster as new_cluster
from tenure.testing.cluster import present
from tenure.testing.pretend import PretendSidecar, until
from tenure.v1 import job_pb2

T = TypeVar("T")

DUE_WALL_MS = 1_700_000_000_000
# How long a handler without other tasks or threads waits before it is held. Any other waits as long as in production.
ALONE_QUIET_S = 0.05
WAITS_MAX = 100

State = Literal["succeeded", "retrying", "not_now", "failed", "stopped", "crashed", "held"]
_STATES: dict[int, State] = {SUCCEEDED: "succeeded", RETRYING: "retrying", FAILED: "failed", CANCELLED: "stopped"}


class Given(TypedDict, total=False):
    """The keyword arguments of `run`."""

    payload: object
    """The run's payload: bytes, text, JSON data, or any other payload that ``trigger_job`` accepts."""
    last_checkpoint: object
    """The checkpoint that the run resumes from, as if an earlier attempt had saved it."""
    due: datetime
    """The run's due time."""
    zone: str
    """The job's time zone. ``zone``, ``payload`` and ``timeout`` default to the values in ``@agent.job``."""
    delivery: Literal["at_least_once", "at_most_once"]
    attempt: int
    """The number of the first attempt."""
    attempts: int
    """The maximum number of attempts, like a job's ``attempts_max``."""
    timeout: Seconds
    """The time limit for each attempt."""
    job: str
    """The job's name."""
    group: str
    """The value of ``run.group``. To test a group's order and holds, trigger the job in a `cluster`."""
    budget_usd: Dollars
    """The amount that each attempt may spend. The job's ``max_cost_micros`` and ``max_tokens`` apply as well."""
    budget_tokens: int
    """Like ``budget_usd``, in model tokens."""
    crash_after: int
    """Simulate a crash after this many checkpoints and steps. The cluster ignores what the handler does afterwards."""
    kill_after: int
    """Kill the job after this many checkpoints and steps, as an operator would. The handler can still clean up."""
    crash_in_effect: int
    """Simulate a crash after the n-th effect (counted from 1) has happened, but before it is recorded."""
    approve: bool | Callable[[str, Any], object]
    """The decision about each approval request, or a function of the effect's name and arguments. Defaults to True."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The outcome of `run`.

    ``state`` is one of:

    * ``succeeded``: the handler returned.
    * ``failed``: the run failed permanently.
    * ``retrying``: the error is retryable, but all ``attempts`` are used up.
    * ``not_now``: the run was deferred. A real cluster would start it again later without counting an attempt.
    * ``stopped``: the run was killed and has ended.
    * ``crashed``: the run ended in a simulated crash.
    * ``held``: it is held for review, because an effect is in doubt, the attempt left the recorded path, or an
      at-most-once run was interrupted.
    """

    state: State
    result: bytes
    error: str
    attempts: int
    checkpoints: tuple[bytes, ...]
    # The minimum delay before the next attempt, in seconds. `run` does not wait for this delay.
    retry_after: float
    # The exception that the handler raised in the last attempt, if any.
    exception: BaseException | None
    # The cost that the last attempt reported.
    spent: Cost = NOTHING
    # The names of the effects that are in doubt.
    in_doubt: tuple[str, ...] = ()
    # The effect's name and the arguments of each approval request.
    approval_requests: tuple[tuple[str, Any], ...] = ()
    # The reason why the result was not stored, or "".
    not_kept: str = ""

    def json(self) -> Any:
        """Parse the result as JSON. Return None if there is no result."""
        return json.loads(self.result) if self.result else None


@overload
def run(handler: Callable[[Run], Coroutine[Any, Any, Any]], **given: Unpack[Given]) -> Coroutine[Any, Any, Ended]: ...
@overload
def run(handler: Callable[[SyncRun], Any], **given: Unpack[Given]) -> Ended: ...
def run(handler: Callable[[Any], Any], **given: Unpack[Given]) -> Ended | Coroutine[Any, Any, Ended]:
    """Run a handler as if its job were due, and return the outcome. For an async handler, await this call.

    An AssertionError in the handler fails the test, and so does a call that the fake cluster does not support. If you
    request a crash or a kill and the run never reaches that point, this function raises AssertionError.
    """
    unknown = sorted(given.keys() - Given.__annotations__.keys())
    if unknown:
        raise TypeError(f"run() has no {', '.join(unknown)}; it has: {', '.join(Given.__annotations__)}")
    job = given.get("job", "test")
    check_job_handler(handler, job)
    try:
        case = _Case(handler, job, given, spec_of(handler, given))
    except Rejected as rejected:
        raise rejected.for_caller() from None
    if returns_awaitable(handler):
        return case.run()  # The caller awaits it.
    with share_transactions():
        ended: Ended = call_in_thread(asyncio.run, case.run())
    return ended


def check_job_handler(handler: Callable[[Any], Any], job: str) -> None:
    if (leader := declaration_of(handler)) is not None and not specs_of(handler):
        raise TypeError(
            f"this function is the leader {leader.name!r}, not a job's handler: test it with "
            "tenure.testing.run_leader(function, until=lambda: ...)"
        )
    check_handler(handler, job)


def spec_of(handler: Callable[[Any], Any], given: Given) -> job_pb2.JobSpec:
    """Return the definition of the handler's job, with the arguments of `run` applied as overrides."""
    spec = _copy_declared_spec(handler, given.get("job", "test"))
    if "zone" in given:
        time_zone(given["zone"])  # This only validates the name.
        spec.schedule.zone = given["zone"]
    if "delivery" in given:
        spec.delivery = job_spec({"delivery": given["delivery"]}).delivery
    if "payload" in given:
        spec.payload = encode_job_value(given["payload"], "payload")
    return spec


def _copy_declared_spec(handler: Callable[[Any], Any], job: str) -> job_pb2.JobSpec:
    """Return the job's definition from the handler's decorators or the fake cluster, or else an empty one."""
    spec = job_pb2.JobSpec()
    _, _, name_without_tenant = job.rpartition("/")
    check_job_name(name_without_tenant, "job")
    specs = specs_of(handler)
    cluster = present()
    if not specs and cluster is not None and job in cluster.sidecar.jobs:
        specs = {job: cluster.sidecar.jobs[job]}
    candidates = [specs[job]] if job in specs else list(specs.values())
    # If `job` names none of the handler's jobs, any of them will do, provided that they agree in these options.
    variants = {
        (each.schedule.zone, each.delivery, each.payload, each.max_cost_micros, each.max_tokens) for each in candidates
    }
    if len(variants) > 1:
        raise ValueError(f"this handler serves jobs that differ: {', '.join(specs)}. Choose one with job=")
    if candidates:
        spec.CopyFrom(candidates[0])
        check_spec(spec, "spec")
        check_can_run(spec)

    return spec


@dataclass
class _Case:
    """One call of `run`."""

    handler: Callable[[Any], Any]
    job: str
    given: Given
    spec: job_pb2.JobSpec
    checkpoints: list[bytes] = field(default_factory=list)
    saves: int = 0  # the number of checkpoints and steps saved across all attempts
    effects: int = 0
    older_records: set[tuple[str, int]] = field(default_factory=set)  # (key, attempt) of records older than this run
    raised: BaseException | None = None

    async def run(self) -> Ended:
        """Serve the handler with a real client, while the fake sidecar assigns it one attempt after another."""
        async with AsyncExitStack() as stack:
            cluster = present() or stack.enter_context(new_cluster())
            client = await stack.enter_async_context(connect(agent="test"))
            sidecar = cluster.sidecar
            connection = state_of(client).connection
            _, concurrent_quiet_s = connection.replay_quiet_s
            connection.replay_quiet_s = (ALONE_QUIET_S, concurrent_quiet_s)
            client.job(self.job)(self._wrap_handler())
            sidecar.manual_sessions.add(client.session_id)
            stack.callback(sidecar.manual_sessions.discard, client.session_id)
            # An explicit timeout keeps an effect that hangs from blocking a cancelled test.
            working = asyncio.create_task(client.work(finish_timeout=float(FINISH_TIMEOUT)))
            ended = asyncio.create_task(connection.io_thread.run_async(lambda: self._run_attempts(sidecar, client)))
            try:
                await asyncio.wait({working, ended}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                client.stop_work()
                if working.done():  # The worker has ended early, so the attempts would wait forever.
                    ended.cancel()
                await asyncio.wait({working, ended})
            working.result()  # Raise the worker's error, if any.
        if self.raised is not None and self._test_is_broken():
            raise self.raised
        self._check_faults_happened(ended.result())
        return ended.result()

    def _test_is_broken(self) -> bool:
        """Return whether the handler has failed an assertion, or made a call that the fake does not support."""
        found = [] if self.raised is None else errors.flatten_group(self.raised)
        return any(isinstance(each, AssertionError) or getattr(each, "reason", "") == UNSUPPORTED for each in found)

    def _check_faults_happened(self, ended: Ended) -> None:
        """Raise AssertionError if the test asked for a crash or a kill at a point that the run never reached."""
        given: dict[str, Any] = dict(self.given)
        saves = (self.saves, "checkpoints and steps")
        counts = {"crash_after": saves, "kill_after": saves, "crash_in_effect": (self.effects, "finished effects")}
        for name, (count, what) in counts.items():
            if given.get(name) is not None and not 1 <= given[name] <= count:
                raise AssertionError(
                    f"{name}={given[name]} never happened: it counts {what} from 1, and the run had {count} when it "
                    f"ended as {ended.state}. Use crash_in_effect= to crash inside an effect, or "
                    "tenure.testing.explore() to try every point"
                ) from self.raised

    def _wrap_handler(self) -> Callable[[Any], Any]:
        """Wrap the handler so that any exception it raises is saved in ``self.raised``."""
        handler = self.handler

        async def await_and_record(value: Awaitable[Any]) -> Any:
            try:
                return await value
            except BaseException as error:
                self.raised = error
                raise

        async def coroutine(run: Run) -> Any:
            return await await_and_record(handler(run))

        def call_and_record(run: SyncRun) -> Any:
            try:
                value = handler(run)
            except BaseException as error:
                self.raised = error
                raise
            return await_and_record(value) if inspect.isawaitable(value) else value

        return functools.wraps(handler, updated=())(coroutine if is_async(handler) else call_and_record)

    # ---- methods for the I/O thread ----------------------------------------------------------------------------

    async def _run_attempts(self, sidecar: PretendSidecar, client: Client) -> Ended:
        """Wait until the client serves jobs. Then assign attempts until the occurrence ends or they are used up."""
        await until(lambda: any(session == client.session_id for session, _, _ in sidecar.served))
        history = self._new_history(sidecar)
        attempts_max = self.given.get("attempts", 1)
        # Give the job one spare attempt, so that a retryable error in the last one ends as "retrying", not "failed".
        self.spec.retry.attempts_max = attempts_max + 1
        while _count_used_attempts(history) < attempts_max:
            if len(history.attempts) >= attempts_max + WAITS_MAX:
                self.raised = AssertionError(
                    "the handler keeps asking for approvals. Do its arguments change each time?"
                )
                break
            await self._run_attempt(sidecar, client, history)
            if history.outcome.state != RETRYING or self._test_is_broken():
                break
        return self._summarize(history)

    async def _run_attempt(self, sidecar: PretendSidecar, client: Client, history: History) -> None:
        """Assign the next attempt to the client, and wait for its end."""
        check_starting_deadline(self.spec, history.attempts)
        self.raised = None
        # Clear the holds on rate limits. A real cluster would start this attempt only after they had expired.
        sidecar.limit_holds.clear()
        forget_models(state_of(client).connection)
        self.older_records = {(record.key, record.attempt) for record in sidecar.records.values()}
        history.cap.start_attempt(self.spec)

        run = sidecar.start_run(client.session_id, history)
        sidecar.on_checkpoint[run.run_id] = functools.partial(self._after_checkpoint, sidecar)
        sidecar.on_step[run.run_id] = functools.partial(self._after_save, sidecar)
        sidecar.on_effect[run.run_id] = functools.partial(self._after_effect, sidecar)
        await until(functools.partial(state_of(client).worker.has_ended, run.run_id))
        if run.run_id in sidecar.runs:  # The client has ended the run without delivering its outcome.
            sidecar.lose(run, "holder_lost")

    def _new_history(self, sidecar: PretendSidecar) -> History:
        given = self.given
        due_ms = wall_ms("due", given["due"], self.spec.schedule.zone) if "due" in given else DUE_WALL_MS
        group = group_name(given.get("group"))
        history = History(sidecar.store, self.spec, first_run(self.job, self.spec, due_ms, group=group))
        history.run.attempt = given.get("attempt", 1)
        history.run.checkpoint = encode_value(given.get("last_checkpoint"), "last_checkpoint")
        approve = given.get("approve", True)
        history.approve = approve if callable(approve) else lambda _function, _arguments: approve
        if "timeout" in given:
            history.run.remaining_ms = round(seconds(given["timeout"], "timeout") * 1000)
        if "budget_usd" in given:
            history.cap.budget["usd_micros"] = micros(given["budget_usd"], "budget_usd")
        if "budget_tokens" in given:
            history.cap.budget["tokens"] = validate_tokens(given["budget_tokens"])
        return history

    def _after_checkpoint(self, sidecar: PretendSidecar, run: job_pb2.Run) -> None:
        self.checkpoints.append(run.checkpoint)
        self._after_save(sidecar, run)

    def _after_save(self, sidecar: PretendSidecar, run: job_pb2.Run) -> None:
        self.saves += 1
        if self.saves == self.given.get("kill_after"):
            sidecar.interrupt(run)
        if self.saves == self.given.get("crash_after"):
            self._crash(sidecar, run)

    def _after_effect(self, sidecar: PretendSidecar, run: job_pb2.Run) -> None:
        self.effects += 1
        if self.effects == self.given.get("crash_in_effect"):
            self._crash(sidecar, run)

    def _crash(self, sidecar: PretendSidecar, run: job_pb2.Run) -> None:
        """Simulate a crash of the process that executes the run.

        The ``on_owner_loss`` policy is applied to the run's unfinished effects. It is also applied to idempotency
        records that the handler began through any other client.
        """
        # Records without a job come from calls such as `client.begin`. Assume that the handler began the new ones.
        without_job = [each for each in sidecar.records.values() if not each.job]
        begun_in_attempt = [each for each in without_job if (each.key, each.attempt) not in self.older_records]
        for record in (*sidecar.effects(run.idempotency_key), *begun_in_attempt):
            sidecar.lose_owner(record)
        sidecar.lose(run, "holder_lost")

    def _summarize(self, history: History) -> Ended:
        run = history.run
        last = history.attempts[-1]
        outcome = history.outcome
        # A crashed attempt has no report. Only some kinds of report have a `result` or a `detail`.
        report = last.report or last.failure
        return Ended(
            state=_name_state(outcome, last),
            result=getattr(report, "result", b""),
            error=outcome.error or last.failure.error or getattr(report, "detail", ""),
            attempts=run.attempt,
            checkpoints=tuple(self.checkpoints),
            retry_after=last.failure.retry_after_ms / 1000,
            exception=self.raised,
            spent=Cost(report.spent.usd_micros, report.spent.tokens),
            in_doubt=tuple(each.name or each.key for each in history.store.effects_in_doubt(run.idempotency_key)),
            approval_requests=tuple(history.requests),
            not_kept=getattr(report, "not_kept", ""),
        )


def _count_used_attempts(history: History) -> int:
    """Count the attempts, except those that asked for an approval or only replayed errors."""
    uncounted = [each for each in history.attempts if each.waits or each.only_replayed]
    return len(history.attempts) - len(uncounted)


def _name_state(outcome: Outcome, last: Attempt) -> State:
    if outcome.held:
        return "held"
    if last.report is None:
        return "crashed"
    if outcome.state == RETRYING and last.failure.not_now:
        return "not_now"
    return _STATES.get(outcome.state, "crashed")


def call_in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in a new thread, so that it can run an event loop even if the caller has one."""
    with ThreadPoolExecutor(1) as thread:
        return result_of(thread.submit(contextvars.copy_context().run, function, *arguments))
