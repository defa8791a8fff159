"""The object that a job handler receives: one attempt at one occurrence of a job.

* A handler may act only while ``valid`` is true. ``valid`` becomes false at the run's deadline (_jobs/deadlines.py
  has the rules) or at the session's ``safe_until``. It also becomes false when the cluster interrupts, kills or ends
  the run, or when the switch state is unknown. It never becomes true again. The handler is then cancelled once, and has
  ``remaining()`` seconds to clean up. A handler that has seen this does not succeed (_jobs/seen_stops.py).
* A handler should pass ``token`` to receivers that can reject an older fencing token (requirement 6 of
  docs/reference/protocol.md), and ``idempotency_key`` to receivers that can recognize a repeated request.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from subprocess import CompletedProcess
from typing import Any, TypeVar

from tenure._api import wiring
from tenure._base import durations, errors
from tenure._base.amounts import Cost, Dollars
from tenure._base.default_waits import BUDGET_WAIT_S
from tenure._base.durations import Seconds
from tenure._base.notices import warn_once
from tenure._base.remedies import STORE_ELSEWHERE
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._base.runtime.spawned import SpawnTracker
from tenure._base.serialization import encode_value
from tenure._jobs import views
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.commands.command import Command, StrPath
from tenure._jobs.handler_errors import NotNow, Permanent, Retry
from tenure._jobs.unawaited import as_coroutine_function
from tenure._jobs.views import state_of as state_of
from tenure._jobs.waits import check_not_closing
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import CHECKPOINT, Session
from tenure._session.switches import enum_name
from tenure.v1 import job_pb2

__all__ = ["NotNow", "Permanent", "Retry", "Run", "SyncRun"]

CHECKPOINT_BYTES_MAX = 900_000

F = TypeVar("F", bound=Callable[..., Any])
# The default of `Run.spend`. It differs from None, which an SDK returns for a call whose usage it does not know.
_NO_USAGE = object()


def _must_be_awaited(method: F) -> F:
    """Decorate an asynchronous method of a run, so that a call without ``await`` is logged and listed."""

    @functools.wraps(method)
    def call(run: Run, /, *args: Any, **kwargs: Any) -> Any:
        # The arguments may be large or secret.
        description = f"run.{method.__name__}(...)"
        return run._state.unawaited.track(method(run, *args, **kwargs), description)

    return as_coroutine_function(call)  # type: ignore[return-value]


class Run:
    """One attempt at one occurrence of a job. The agent creates it and passes it to the job's handler."""

    def __init__(self, connection: Connection, session: Session, message: job_pb2.Run) -> None:
        self._state = ActiveRun(connection, session, message, wiring.before_handler)
        self._account = self._state.account
        self._message = message
        self.received_at = self._state.received_at
        self._tracker: SpawnTracker | None = None

    def _as_synchronous(self) -> SyncRun:
        return SyncRun.of(self)

    def _make_asynchronous(self) -> None:
        """Turn a `SyncRun` into a `Run` in place, for a plain handler that has returned an awaitable."""
        self.__class__ = Run

    # ---- identity and payload ------------------------------------------------------------------------------------

    @property
    def run_id(self) -> str:
        """The ID of this run. Each attempt has a different one."""
        return self._message.run_id

    @property
    def tenant(self) -> str:
        """The job's tenant."""
        return self._message.tenant

    @property
    def job(self) -> str:
        """The name of the job, without the tenant."""
        return self._message.job

    @property
    def job_revision(self) -> int:
        """The revision of the job whose payload and policies apply to this attempt."""
        return self._message.job_revision

    @property
    def due(self) -> datetime:
        """The due time in UTC. It is the same for all attempts."""
        return datetime.fromtimestamp(self.due_wall_ms / 1000, UTC)

    @property
    def due_wall_ms(self) -> int:
        r"""The due time in milliseconds since 1970, UTC."""
        return self._message.due_wall_ms

    @property
    def due_local(self) -> datetime:
        """The due time in the job's time zone. Use this for the local date, which can differ from the UTC date."""
        return datetime.fromisoformat(self._message.due_local) if self._message.due_local else self.due

    @property
    def zone(self) -> str:
        """The time zone of the job's schedule, such as "Europe/Berlin"."""
        return self._message.zone or "UTC"

    @property
    def sequence(self) -> int:
        """A number that distinguishes triggered and backfilled occurrences with the same due time. 0 if scheduled."""
        return self._message.sequence

    @property
    def origin(self) -> str:
        """ "schedule", "catch_up", "trigger" or "backfill"."""
        return enum_name(job_pb2.OccurrenceOrigin, self._message.origin, "OCCURRENCE_ORIGIN_")

    @property
    def group(self) -> str:
        """The trigger's group, or "" if it has none."""
        return self._message.group

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self._message.attempt

    @property
    def manual_retries(self) -> int:
        """How often ``tenure job retry`` or `Agent.retry_job` has continued this occurrence."""
        return self._message.retries

    @property
    def token(self) -> int:
        """The fencing token, which is larger than the token of every earlier run."""
        return self._message.token

    @property
    def may_overlap(self) -> bool:
        """True if other runs of the job may run concurrently. A receiver may then compare tokens only in a `group`."""
        return self._message.may_overlap

    @property
    def kill_epoch(self) -> int:
        """The cluster's kill epoch, a counter that every kill increments, when this run was assigned."""
        return self._message.kill_epoch

    @property
    def session_id(self) -> str:
        """The session that the run was assigned to."""
        return self._state.session.id

    @property
    def payload(self) -> bytes:
        """The payload of the job or the trigger. `json` parses it."""
        return self._message.payload

    def json(self, secrets: Mapping[str, str] | None = None) -> Any:
        """Return the payload parsed as JSON, or None if it is empty. Raises ValueError if it is not JSON.

        With ``secrets``, such as ``os.environ``, each ``{"$secret": "NAME"}`` in the payload is replaced by
        ``secrets["NAME"]``. The cluster thus stores only the name. Raises KeyError if a secret is missing.
        """

        def resolve_secret(value: dict[str, Any]) -> Any:
            if secrets is None or value.keys() != {"$secret"}:
                return value
            name = value["$secret"]
            if name not in secrets:
                raise KeyError(f"the job {self.job} needs the secret {name}, but this agent does not have it")
            return secrets[name]

        return json.loads(self.payload, object_hook=resolve_secret) if self.payload else None

    @property
    def idempotency_key(self) -> str:
        """The idempotency key of this occurrence. It is the same in every attempt and in a backfill of the due time.

        The key is unique across tenants and clusters, and is safe to use in HTTP headers and file names.

        Inside an effect with ``scope="job"`` that another occurrence may already have done, it is that occurrence's
        key, so that the receiver recognizes the repeat.
        """
        return self._state.durable.first_occurrence or self._message.idempotency_key

    def key(self, suffix: str) -> str:
        """Return an idempotency key for one of several effects of this occurrence. See `idempotency_key`."""
        return self.idempotency_key + self._state.key(suffix).removeprefix(self._message.idempotency_key)

    @property
    def traceparent(self) -> str:
        """The W3C trace context. The occurrence has one trace, and this attempt has one span in it."""
        return self._message.traceparent

    @property
    def parent_traceparent(self) -> str:
        """The trace context to use as the parent of this attempt's spans, or "" if no such span is exported."""
        return self._message.parent_traceparent

    @property
    def estimated_cost_micros(self) -> int:
        """The job's option of this name."""
        return self._message.estimated_cost_micros

    def __repr__(self) -> str:
        return (
            f"<Run {self.run_id} of {self.tenant}/{self.job} due {self.due.isoformat()} attempt={self.attempt} "
            f"token={self.token}{' cancelled' if self._state.cancelled else ''}>"
        )

    # ---- deadlines and cancellation ----------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """The time at which the run times out, in seconds on ``tenure.now()``."""
        return self._state.deadline

    @property
    def safe_until(self) -> float:
        """The time until which this process certainly owns the run, in seconds on ``tenure.now()``.

        Session renewals extend it up to the deadline or, after an interrupt, up to the end of the grace period.
        """
        self._state.seen_stops.note(not self._state.valid)
        return min(self._state.own_until, self.session_safe_until)

    @property
    def session_safe_until(self) -> float:
        """The time until which the session is certainly alive, in seconds on ``tenure.now()``.

        The run can be lost earlier: the cluster takes it away when the grace period after its timeout or an interrupt
        ends. Use `safe_until` to decide how long to act.
        """
        return self._state.session.validity.safe_until

    @property
    def valid(self) -> bool:
        """True if the handler may act now. This reads the clock, so it is correct even after a blocked event loop."""
        return not self._state.seen_stops.note(not self._state.valid)

    def remaining(self) -> float:
        """Return the seconds left until the deadline or, after an interrupt, for cleaning up. Never negative.

        After a stop, calling this counts as seeing that stop.
        """
        left = self._state.remaining()
        self._state.seen_stops.note(not self._state.valid)
        return left

    @property
    def cancelled(self) -> bool:
        """True if the handler must stop. Handlers in threads must check this; asynchronous handlers are cancelled.

        Once the handler has seen a stop, here or in any other way, its return is no success.
        """
        return self._state.seen_stops.note(self._state.cancelled)

    def raise_if_cancelled(self) -> None:
        """Raise RunEnded if the handler must stop, for example because the run timed out or was interrupted."""
        if not self.valid:
            self._state.raise_if_cancelled()

    @property
    def interrupt_cause(self) -> str | None:
        """The cause of the interrupt that cancelled the handler, or None if there was none."""
        cause = self._state.interrupt_cause
        return cause if self._state.seen_stops.note(cause is not None) else None

    @property
    def interrupt_reason(self) -> str:
        """The reason that the sidecar gave for the interrupt, or ""."""
        return self._state.interrupt_reason if self.interrupted_by_sidecar else ""

    @property
    def interrupted_by_sidecar(self) -> bool:
        """True once the sidecar has asked for the run to stop."""
        return self._state.seen_stops.note(self._state.interrupted_by_sidecar)

    @property
    def switch_id(self) -> str:
        """The ID of the switch that caused the interrupt, or ""."""
        return self._state.switch_id if self.interrupted_by_sidecar else ""

    # ---- operations ----------------------------------------------------------------------------------------------

    @property
    def last_checkpoint(self) -> bytes | None:
        """The last state that this or an earlier attempt stored with `checkpoint`, or None."""
        self._state.has_loaded_checkpoint = True
        self._state.durable.note_checkpoint_loaded()
        return self._state.checkpoint or None

    @_must_be_awaited
    async def checkpoint(self, state: object, *, timeout: Seconds | None = None) -> None:
        """Store a state that the next attempt finds in `last_checkpoint`.

        ``state`` is bytes, text or a JSON-serializable value of at most 900,000 bytes.

        Raises RunEnded if the run has ended, was reassigned or was interrupted. Raises TooLarge or UnsupportedType if
        the state cannot be stored. Unless the handler catches those two, the occurrence fails without a retry, because
        every attempt would fail the same way.
        """
        await self._save_checkpoint(IN_LOOP, state, timeout)

    async def _save_checkpoint(self, driver: Driver, state: object, timeout: Seconds | None) -> None:
        """Store a checkpoint, unless the run has ended, has stopped or waits for an approval."""
        connection = self._state.connection
        connection.owner.check()
        if self._state.ended:
            raise errors.RunEnded(f"run {self.run_id} of {self.job} has ended", reason="RUN_NOT_FOUND")
        await check_not_closing(self._state, driver)
        await self._state.durable.prepare_checkpoint(driver)

        data = encode_value(state, "state")
        if len(data) > CHECKPOINT_BYTES_MAX:
            message = f"the state has {len(data)} bytes; at most {CHECKPOINT_BYTES_MAX} are stored. {STORE_ELSEWHERE}"
            raise errors.TooLarge(message, facts={"field": "state", "limit": str(CHECKPOINT_BYTES_MAX)})
        request = job_pb2.CheckpointRunRequest(run_id=self.run_id, token=self.token, state=data)
        timeout_s = durations.resolve_timeout(timeout, connection.options.timeout)
        save = functools.partial(
            connection.call, CHECKPOINT, lambda: request, timeout=timeout_s, session=self._state.session
        )
        try:
            await driver.io(connection.io_thread, save)
        except (errors.RunEnded, errors.SessionLost, errors.ClientClosed) as error:
            self._state.seen_stops.note_error()
            if isinstance(error, errors.RunEnded):
                raise
            raise errors.RunEnded(f"run {self.run_id}: {error.message}", reason=error.reason) from error
        self._state.checkpoint = data
        self._account.checkpointed()

    @_must_be_awaited
    async def command(
        self,
        args: Sequence[StrPath],
        *,
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
        input: str | bytes | None = None,
        capture_output: bool = False,
        text: bool = False,
        check: bool = False,
    ) -> CompletedProcess[Any]:
        """Run a command that stops with the run. The arguments and the result are those of ``subprocess.run``.

        If the run or the calling task is cancelled, the command and its descendants get SIGTERM, and SIGKILL before the
        run is reported. The call then raises CancelledError or RunEnded. If this process dies or freezes, a guard
        process kills them. Other child processes, such as those of ``subprocess``, are left alone.

        Without ``input``, standard input is empty. Processes that outlive the command are stopped before this returns.
        """
        return await Command(
            self._state, self._tracker, args, cwd, env, input, capture_output, text, check
        ).run_in_loop()

    def reserve(
        self,
        *,
        usd: Dollars | None = None,
        tokens: int | None = None,
        price: wiring.usage.Price | None = None,
        model: str | None = None,
        wait: Seconds = BUDGET_WAIT_S,
    ) -> wiring.budgets.Reservation:
        """Reserve the maximum cost of one call from the budgets: ``async with run.reserve(usd=0.05) as call``.

        Make one call in the block, and then report its real cost with ``call.settle(response.usage)``. A handler in a
        thread uses a plain ``with``. ``price`` converts model tokens to dollars. With the ``prices`` extra, the name of
        the ``model`` is enough. If the amount is unavailable only because of other open reservations, entering the
        block waits up to ``wait`` seconds. The default of 30 is extended while the run's own reservations are open,
        unless the block is inside one of them.

        If the block ends without ``settle``, the whole amount is unconfirmed. It is freed only if the block raises
        an error and none of its requests was processed.

        Entering raises OverBudget if a budget is exhausted. It raises Unavailable or Indefinite if the run's allowance
        is used up and the cluster cannot be reached.
        """
        return wiring.budgets.Reservation(self._state, usd, tokens, price, wait, model)

    def spend(
        self,
        usage: object = _NO_USAGE,
        *,
        usd: Dollars | None = None,
        tokens: int | None = None,
        price: wiring.usage.Price | None = None,
        model: str | None = None,
    ) -> None:
        """Record a cost that is known only after the call. This never waits, so it can exceed a budget.

        Pass a provider's ``usage`` object or response, or the amounts ``usd`` and ``tokens``. Once the cluster has
        reported that a budget is exhausted, this records the cost and then raises OverBudget.
        """
        is_usage_given = usage is not _NO_USAGE
        if usd is None and tokens is None:
            if not is_usage_given:
                raise errors.UnsupportedType("pass the cost: a usage object, usd= or tokens=", facts={"field": "usage"})
            if usage is None:
                wiring.budgets.warn_unreadable(
                    "None", "a stream has usage only with stream_options={'include_usage': True}"
                )
        if self._account.has_metered and is_usage_given:
            warn_once(
                "run.spend was given a usage in a run that also uses a metered client. If that client made the call, "
                "it now counts twice: remove run.spend"
            )
        usd_micros, used_tokens = wiring.budgets.amounts(
            self._account, usage if is_usage_given else None, usd, tokens, price, model
        )
        self._state.calls.current().charge(usd_micros, used_tokens)
        self._account.spend(usd_micros, used_tokens)

    @property
    def spent(self) -> Cost:
        """The cost of this attempt so far, excluding open reservations."""
        return self._account.spent


class SyncRun(Run):
    """A `Run` for a plain handler, which runs in a thread and must check `cancelled`. Its methods block."""

    @classmethod
    def of(cls, run: Run) -> SyncRun:
        """Return a synchronous view of ``run`` that shares its state."""
        view = cls.__new__(cls)
        view.__dict__ = run.__dict__
        return view

    def checkpoint(self, state: object, *, timeout: Seconds | None = None) -> None:  # type: ignore[override]
        """See `Run.checkpoint`."""
        run_blocking(self._save_checkpoint(IN_THREAD, state, timeout))

    def command(  # type: ignore[override]
        self,
        args: Sequence[StrPath],
        *,
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
        input: str | bytes | None = None,
        capture_output: bool = False,
        text: bool = False,
        check: bool = False,
    ) -> CompletedProcess[Any]:
        """See `Run.command`."""
        return Command(self._state, self._tracker, args, cwd, env, input, capture_output, text, check).run_in_thread()

    def wait_cancelled(self, seconds: Seconds | None) -> bool:
        """Sleep for ``seconds``, or until the run is cancelled. Return True if the handler must stop."""
        return self._state.seen_stops.note(self._state.cancel_event.wait(durations.seconds(seconds, "seconds")))


# The run whose handler is executing in this context.
current: ContextVar[Run] = views.current
