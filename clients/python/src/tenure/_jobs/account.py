"""A run's allowance and spending, and their reports to the cluster.

* A run starts with an allowance from its budgets (a `Share` in the API). This process grants reservations within the
  allowance without calling the cluster.
* If a reservation exceeds the allowance, the client asks the cluster to raise the allowance to twice the needed total.
  Only one such request is sent at a time. If the cluster does not respond, nothing is reserved.
* A changed total is reported in the background after a second, with or without a budget. A total that exceeds the
  allowance is reported at once. A run sends at most one such report per second, and none while its total is unchanged.
* If the run's budgets change, the cluster sends another allowance with a higher version. It applies at once, even if it
  is smaller. Open reservations may finish. The next report confirms the version, and states the amount in use.
* The client reports totals, so a repeated message counts nothing twice.
* An *unconfirmed* amount counts as spent, but may not have been billed. Every report states it, with its causes.
* A budget can limit dollars, model tokens or both. If the handler never reports one of the limited units, the run's
  whole allowance of that unit counts as spent, and is unconfirmed. So is a reservation that outlives its run.
* A run that has only replayed reports a cost of zero, unless it succeeds. A job that never reports a cost must still be
  charged for its success, and only the cluster knows whether an earlier attempt has reported one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TypeVar

from tenure._base import errors
from tenure._base.amounts import AMOUNT_MAX, Cost
from tenure._session.connection.connection import Connection
from tenure._session.connection.resending import UNANSWERED
from tenure._session.connection.session import EXTEND_SHARE, Session
from tenure._session.connection.unary import call_unary
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2

log = logging.getLogger("tenure")

T = TypeVar("T")

BACKOFF_FIRST_S = 0.05
BACKOFF_MAX_S = 1.0
# Seconds to wait before each try to report the real cost of a lost run. Several tries are needed, because the cluster
# may notice the loss later than this process does.
SETTLE_AFTER_S = (0, 5, 30)
REPORT_INTERVAL_S = 1.0
# The pause after the cluster has rejected a report.
REJECTED_PAUSE_S = 60.0
CAUSES_MAX = 64


class _Allowance(NamedTuple):
    """A unit that no budget limits is infinite."""

    usd: float
    tokens: float


class Account:
    """A run's allowance, spending and open reservations. Thread-safe. Money is in millionths of a dollar."""

    def __init__(self, connection: Connection, session: Session, run: job_pb2.Run) -> None:
        self.connection = connection
        self._session = session
        self._run = run
        self._lock = threading.Lock()
        self._asking = asyncio.Lock()
        # A reservation queues only behind those that give up no later than it does.
        self._queues: dict[float | None, asyncio.Lock] = {}
        self._allowance = _allowance_of(run.share)
        self._granted = run.share
        self._confirmed_version = 0  # the last version of the allowance that a report has confirmed
        # The amounts that are spent, and those of the open reservations.
        self._usd = 0
        self._tokens = 0
        self._open_usd = 0
        self._open_tokens = 0
        # Whether the handler has ever stated an amount in each unit, even 0.
        self._has_stated_usd = False
        self._has_stated_tokens = False
        self._closed = False
        self._reporting = False  # whether the reporting task has been started
        self._urgent = False  # whether that task has been woken
        self._in_doubt = Cost()  # the unconfirmed part of the total
        self._reported = Cost()  # the last total that the cluster has confirmed
        self._causes = Counter[str]()
        self._wake = asyncio.Event()  # ends the delay before the first report
        self._rejection: budget_pb2.ExtendShareResponse | None = None  # set if the last report found a budget exhausted
        self._rejected_total = Cost()  # the total in that report, including open reservations
        self._answered = Cost()  # the total without failed calls, which the next attempt need not repeat
        self._saved = Cost()  # the part that it need not repeat either: see `checkpointed` and `around_call`
        self._largest_denied: Cost | None = None  # the most that a call with OverBudget has asked for
        self._failed_tries: dict[str, Cost] = {}  # by the key of their step or effect
        self.list_unused_reservations: Callable[[], list[Cost]] = list
        self.has_metered = False  # whether a metered client has charged this run
        self._notes: dict[type, Any] = {}
        self.has_replayed = False  # whether a step or an effect has returned its stored result
        self.has_performed = False  # whether the function of one has been called
        self.has_replayed_poll = False  # whether the handler's latest answer is a stored "not ready"
        self._closing_callbacks: set[Callable[[Account], None]] | None = set()  # None once `close` has called them
        # The run's budgets have already changed, so the cluster waits for a confirmation of this version.
        if run.share.version:
            self._schedule_report()

    @property
    def spent(self) -> Cost:
        return Cost(self._usd, self._tokens)

    @property
    def is_closed(self) -> bool:
        return self._closed

    @property
    def caps_dollars(self) -> bool:
        """True if a budget or the job's own cap limits dollars, and the job is not declared free."""
        return self._allowance.usd < math.inf and not self._granted.free

    @property
    def has_spent_or_reserved(self) -> bool:
        return any((self._usd, self._tokens, self._open_usd, self._open_tokens))

    @property
    def has_paid_for_failure(self) -> bool:
        return self.spent != self._answered

    def checkpointed(self) -> None:
        """Note that the next attempt need not spend again what has been spent so far."""
        self._saved = self._answered
        self._failed_tries.clear()

    def notes(self, kind: type[T]) -> T:
        """Return this run's one instance of ``kind``, in which metering keeps its own facts."""
        notes: T = self._notes.setdefault(kind, kind())
        return notes

    def before_close(self, callback: Callable[[Account], None]) -> None:
        """Call ``callback`` once before the final cost is read, or at once if that has happened."""
        with self._lock:
            if self._closing_callbacks is not None:
                self._closing_callbacks.add(callback)
                return
        callback(self)

    def note_replayed(self, *, is_poll: bool = False) -> None:
        self.has_replayed = True
        self.has_replayed_poll = is_poll

    def note_performed(self) -> None:
        self.has_performed = True

    @contextmanager
    def around_call(self, key: str) -> Iterator[None]:
        """Enclose a step or an effect, to track which of its costs the next attempt would have to pay again.

        After a success, the next attempt replays the call for free. After failures, it repeats only the last try.
        """
        cost_of_previous_try = self._failed_tries.pop(key, Cost())
        self._save(cost_of_previous_try)
        before = self._answered
        try:
            yield
        except BaseException:
            self._failed_tries[key] = self._answered_since(before)
            raise
        self._save(self._answered_since(before))

    def _answered_since(self, before: Cost) -> Cost:
        now = self._answered
        return Cost(now.usd_micros - before.usd_micros, now.tokens - before.tokens)

    def _save(self, cost: Cost) -> None:
        """Add a cost to the part that the next attempt need not spend again."""
        # Concurrent blocks see each other's costs, so the sum is limited to the total.
        saved = self._saved
        total = self._answered
        self._saved = Cost(
            min(saved.usd_micros + cost.usd_micros, total.usd_micros), min(saved.tokens + cost.tokens, total.tokens)
        )

    def take(self, usd: int | None, tokens: int | None) -> bool:
        """Reserve the amount if it fits into the allowance, and return whether it did."""
        with self._lock:
            if self._closed:
                raise errors.RunEnded(f"run {self._run.run_id} of {self._run.job} has ended", reason="RUN_NOT_FOUND")
            if usd is not None:
                self._has_stated_usd = True
            if tokens is not None:
                self._has_stated_tokens = True
            open_usd = self._open_usd + (usd or 0)
            open_tokens = self._open_tokens + (tokens or 0)
            if self._usd + open_usd > self._allowance.usd or self._tokens + open_tokens > self._allowance.tokens:
                return False
            self._open_usd = open_usd
            self._open_tokens = open_tokens
            return True

    def charge(
        self,
        usd: int | None,
        tokens: int | None,
        freed_usd: int = 0,
        freed_tokens: int = 0,
        *,
        in_doubt: bool = False,
        failed: bool = False,
    ) -> None:
        """Record a cost, free its reservation, and report the new total in the background.

        ``usd`` and ``freed_usd`` are in micro-dollars. ``failed`` means that the call got no usable response.
        """
        with self._lock:
            if usd is not None:
                self._usd = self._usd + usd
                self._has_stated_usd = True
            if tokens is not None:
                self._tokens = self._tokens + tokens
                self._has_stated_tokens = True
            self._open_usd -= freed_usd
            self._open_tokens -= freed_tokens
            cost = Cost(usd or 0, tokens or 0)
            if in_doubt:
                self._in_doubt = Cost(self._in_doubt.usd_micros + cost.usd_micros, self._in_doubt.tokens + cost.tokens)
            if not failed:
                self._answered = Cost(self._answered.usd_micros + cost.usd_micros, self._answered.tokens + cost.tokens)
        if usd or tokens:
            self._schedule_report()

    def count_cause(self, code: str) -> None:
        """Record why the cost of a call is unconfirmed, as a code of `CostCause`. Call this before `charge`."""
        with self._lock:
            self._causes[code] += 1

    def spend(self, usd: int | None, tokens: int | None) -> None:
        """Record a cost that had no reservation. Then raise OverBudget if a budget is known to be exhausted."""
        rejection = self._rejection
        self.charge(usd, tokens)
        total = self._total()
        rejected = self._rejected_total
        # The rejection no longer applies if the total has fallen since, because a reservation ended below its amount.
        has_total_fallen = total.usd_micros < rejected.usd_micros or total.tokens < rejected.tokens
        if rejection is not None and not has_total_fallen:
            raise self._over_budget(rejection, Cost())  # The next attempt does not need the open reservations.

    def apply_share(self, share: job_pb2.Share) -> None:
        """Adopt an allowance from the cluster, unless a newer one has already arrived (requirement 16)."""
        with self._lock:
            if share.version < self._granted.version:
                return
            is_new_version = share.version > self._granted.version
            self._allowance = _allowance_of(share)
            self._granted = share
        if is_new_version:
            self._rejection = None  # the budget that was exhausted may be gone
            self._schedule_report()

    def _must_confirm_version(self) -> bool:
        return self._confirmed_version < self._granted.version and not self._closed

    def _confirm_allowance(self, request: budget_pb2.ExtendShareRequest) -> None:
        """If the cluster has changed the allowance, add its version and the amount in use to a report."""
        if self._granted.version:
            # For a unit that the handler has never reported, the amount that the cluster has reserved counts as in use.
            kept = self._granted.reserved
            usd = self._usd + self._open_usd if self._has_stated_usd else kept.usd_micros
            tokens = self._tokens + self._open_tokens if self._has_stated_tokens else kept.tokens
            request.share_version = self._granted.version
            request.in_use.CopyFrom(_cost_message(usd, tokens))

    def _schedule_report(self) -> None:
        """Start the reporting task if the cluster needs a report. Call this without holding the lock."""
        with self._lock:
            is_urgent = self._is_overdrawn() or self._must_confirm_version()
            must_start = not self._reporting and self._needs_report()
            must_wake = is_urgent and not self._urgent
            if must_start:
                self._reporting = True
            if must_wake:
                self._urgent = True
        # A cost that was already paid must be recorded without an error, even while the process exits.
        with suppress(errors.ClientClosed):
            if must_wake:
                self.connection.io_thread.post(self._wake.set)
            if must_start:
                self.connection.io_thread.post(self._start_reporting)

    def _needs_report(self) -> bool:
        if self._closed:
            return False
        return self._is_overdrawn() or self._must_confirm_version() or self.spent != self._reported

    def _is_overdrawn(self) -> bool:
        if self._closed:
            return False
        usd, tokens = self._allowance
        return self._usd + self._open_usd > usd or self._tokens + self._open_tokens > tokens

    def _total(self) -> Cost:
        """Return the sum of the spending and the open reservations."""
        with self._lock:
            return Cost(self._usd + self._open_usd, self._tokens + self._open_tokens)

    def cap_need(self, needed: Cost) -> Cost:
        """Lower the need of an OverBudget by the cost of the parallel steps that have been stored since."""
        if self._largest_denied is None:
            return needed
        return Cost(*map(min, needed, _add(self._largest_denied, self._answered_since(self._saved))))

    def _over_budget(self, answer: budget_pb2.ExtendShareResponse, denied: Cost) -> errors.OverBudget:
        """Return the error for a rejected request.

        Its facts state the amount that the next attempt needs: ``denied``, plus the calls that it must repeat.
        """
        self._largest_denied = Cost(*map(max, denied, self._largest_denied or denied))
        usd, tokens = _add(denied, self._answered_since(self._saved))
        facts = {
            "budget": answer.refused_by,
            "new_window_wall_ms": str(answer.new_window_wall_ms),
            "needed_usd_micros": str(min(usd, AMOUNT_MAX)),
            "needed_tokens": str(min(tokens, AMOUNT_MAX)),
        }
        return errors.OverBudget(answer.explanation, facts=facts)

    # ---- on the I/O thread ---------------------------------------------------------------------------------------

    def _start_reporting(self) -> None:
        if not self.connection.closed:
            self.connection.spawn(self._report())

    async def take_more(
        self,
        usd: int | None,
        tokens: int | None,
        wait: float,
        may_go_on: Callable[[bool], bool] | None = None,
        enclosing: Sequence[Cost] = (),
    ) -> None:
        """Ask the cluster for a larger allowance, and then reserve the amount.

        If the cluster rejects the request, raise OverBudget. If other reservations are open and may still free part of
        the budget, first retry for up to ``wait`` seconds, and then while ``may_go_on``, which learns whether some are
        the run's own. ``enclosing`` has the reservations that cannot end before this one.
        """
        amount = Cost(usd or 0, tokens or 0)
        until = self._session.clock() + wait
        pause_s = BACKOFF_FIRST_S
        async with self._queues.setdefault(None if may_go_on else math.ceil(wait), asyncio.Lock()):
            while True:
                async with self._asking:
                    if self.take(usd, tokens):
                        return
                    with self._lock:
                        has_open_reservations = self._open_usd or self._open_tokens
                        needed = _add(self.spent, Cost(self._open_usd, self._open_tokens), amount)
                    try:
                        answer = await self._ask(needed, extend=True)
                    except UNANSWERED:
                        # A long wait must survive the restart of a sidecar, as the calls that it waits for do.
                        if may_go_on is None or self._session.clock() < until or not may_go_on(True):
                            raise
                        await asyncio.sleep(BACKOFF_MAX_S)
                        continue
                if answer.refused_by:
                    may_be_freed = has_open_reservations or answer.held_by_others
                    is_extended = may_go_on is not None and may_go_on(bool(has_open_reservations))
                    if not may_be_freed or (self._session.clock() + pause_s > until and not is_extended):
                        # The next attempt can make this call after its siblings, so it does not need their amounts.
                        raise self._over_budget(answer, _add(amount, *enclosing))
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, BACKOFF_MAX_S)

    async def _ask(self, needed: Cost, *, extend: bool) -> budget_pb2.ExtendShareResponse:
        """Report the total, and state the ``needed`` allowance. With ``extend``, also ask for a spare amount."""
        request = budget_pb2.ExtendShareRequest(
            run_id=self._run.run_id,
            token=self._run.token,
            needed=_cost_message(*needed),
            wanted=_cost_message(2 * needed.usd_micros, 2 * needed.tokens) if extend else None,
        )
        with self._lock:
            spent = self.spent
            self._write_total(request, spent, self._in_doubt)
            self._confirm_allowance(request)
        answer: budget_pb2.ExtendShareResponse = await self.connection.call(
            EXTEND_SHARE, lambda: request, timeout=self.connection.options.timeout, session=self._session
        )
        with self._lock:
            self._reported = spent
            self._confirmed_version = request.share_version
        self.apply_share(answer.share)
        was_extended = extend and not answer.refused_by
        if was_extended:
            self._rejection = None
        return answer

    async def _report(self) -> None:
        """Report the run's total once a second, for as long as it changes or exceeds the allowance."""
        # Delay the first report, unless an urgent one wakes this task.
        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_INTERVAL_S):
                await self._wake.wait()
        has_warned = False
        while True:
            with self._lock:
                if not self._needs_report():
                    self._reporting = False
                    self._urgent = False
                    self._wake.clear()
                    return
            pause_s = REPORT_INTERVAL_S
            # After a failure, the next iteration or the run's final report sends the total again.
            try:
                await self._report_once()
            except (errors.RunEnded, errors.SessionLost, errors.ClientClosed):
                return  # `_reporting` stays set, because the cluster would reject every further report
            except (errors.Unavailable, errors.Indefinite, errors.Overloaded) as error:
                if self._is_overdrawn() and not has_warned:
                    has_warned = True
                    self._warn_unreported_excess(error)
            except errors.TenureError as error:
                log.info("the cost report of run %s of %s was rejected: %s", self._run.run_id, self._run.job, error)
                pause_s = REJECTED_PAUSE_S
            await asyncio.sleep(pause_s)

    def _warn_unreported_excess(self, error: errors.TenureError) -> None:
        text = (
            "run %s of %s has spent more than its allowance, and cannot report that: %s. It may exceed a "
            "budget, and the cost counts in the window in which the report arrives. Use run.reserve"
        )
        log.warning(text, self._run.run_id, self._run.job, error)

    async def _report_once(self) -> None:
        """Send one report, and remember for `spend` if the answer shows an exhausted budget."""
        async with self._asking:
            if not self._needs_report():
                return
            overdrawn = self._is_overdrawn()
            total = self._total()
            needed = total
            if overdrawn:
                # Ask for 1 more in each unit that has a cost. A rejection then shows that the budget has nothing left.
                needed = Cost(*(amount + 1 if amount else 0 for amount in total))
            answer = await self._ask(needed, extend=overdrawn)
        if answer.refused_by:
            self._rejected_total = total
            # A budget is not exhausted if only the reservations of other runs block it.
            self._rejection = None if answer.held_by_others else answer

    def _write_total(self, request: Any, spent: Cost, in_doubt: Cost) -> None:
        """Put the total into a report, with its unconfirmed part and the causes of that."""
        request.spent.CopyFrom(_cost_message(*spent))
        request.ClearField("in_doubt")
        if any(in_doubt):
            request.in_doubt.CopyFrom(_cost_message(*in_doubt))
            for code, count in self._causes.most_common(CAUSES_MAX):
                request.in_doubt.causes.add(code=code, count=count)

    def close(self, request: Any) -> bool:
        """Close the account, and write the final cost into ``request``. Return False if the cost is unknown."""
        self._run_closing_callbacks()
        with self._lock:
            is_first_close = not self._closed  # A repeated call must not count the causes or warn again.
            self._closed = True
            # An open reservation counts as spent, but unconfirmed. A request that is still queued is never sent.
            unused = _add(*self.list_unused_reservations()) if self._open_usd or self._open_tokens else Cost()
            unsettled = Cost(max(self._open_usd - unused.usd_micros, 0), max(self._open_tokens - unused.tokens, 0))
            total = _add(self.spent, unsettled) if any(unsettled) else self.spent
            in_doubt = _add(self._in_doubt, unsettled) if any(unsettled) else self._in_doubt
            if any(unsettled):
                self._causes["unsettled"] += 1 if is_first_close else 0
            has_stated_usd = self._has_stated_usd
            has_stated_tokens = self._has_stated_tokens
            estimated_usd_micros, estimated_tokens = self._estimate_unreported()

        # If the handler has reported only one unit, the other's estimate counts as an unconfirmed cost.
        has_cost = any(total)
        if has_cost and not has_stated_usd and 0 < estimated_usd_micros < math.inf:
            total = total._replace(usd_micros=int(estimated_usd_micros))
            in_doubt = in_doubt._replace(usd_micros=total.usd_micros)
            if is_first_close:
                self._note_unreported(unit="money", remedy="usd= or price=")
        if has_cost and not has_stated_tokens and 0 < estimated_tokens < math.inf:
            total = total._replace(tokens=int(estimated_tokens))
            in_doubt = in_doubt._replace(tokens=total.tokens)
            if is_first_close:
                self._note_unreported(unit="tokens", remedy="tokens= or the usage")

        is_known = has_stated_usd or has_stated_tokens or self._is_free_replay(request)
        if is_known:
            with self._lock:
                self._write_total(request, total, in_doubt)
        return is_known

    def _run_closing_callbacks(self) -> None:
        with self._lock:
            callbacks = self._closing_callbacks
            self._closing_callbacks = None
        # The callbacks may still charge the account, so they run without the lock.
        for callback in callbacks or ():
            callback(self)

    def _note_unreported(self, *, unit: str, remedy: str) -> None:
        self.count_cause("unreported")
        text = "job %s has a budget of %s and reports none, so its estimate counts as spent. Give %s"
        log.warning(text, self._run.job, unit, remedy)

    def _is_free_replay(self, final_report: object) -> bool:
        """Return whether the run reports a cost of zero, because it has only replayed stored results."""
        has_only_replayed = self.has_replayed and not self.has_performed
        # After a success, the cluster decides the cost, because only it knows what earlier attempts have reported.
        has_succeeded = isinstance(final_report, job_pb2.CompleteRunRequest)
        return has_only_replayed and not has_succeeded

    def _estimate_unreported(self) -> tuple[float, float]:
        """Return the dollars and the model tokens that stand in for a unit that the handler has not reported."""
        guesses = (self._granted.reserved, self._granted.fallback, self._run.share.fallback)
        usd = max(self._allowance.usd, *(each.usd_micros for each in guesses))
        tokens = max(self._allowance.tokens, *(each.tokens for each in guesses))
        return usd, tokens

    def settle_lost(self) -> None:
        """Report the real cost of a lost run in the background. Otherwise its whole allowance counts as spent."""
        run = self._run
        has_stated_cost = self._has_stated_usd or self._has_stated_tokens
        if self.has_replayed and not has_stated_cost:
            # This run has only continued an earlier one. State a cost of 0, or the cluster would add another estimate.
            self.charge(usd=0, tokens=0)
        request = budget_pb2.SettleRunRequest(tenant=run.tenant, run_id=run.run_id, session_id=self._session.id)
        is_cost_known = self.close(request)
        if not is_cost_known:
            return
        has_allowance = run.HasField("share") or self._granted.ListFields()
        if has_allowance:
            self.connection.spawn(self._settle(request))

    async def _settle(self, request: budget_pb2.SettleRunRequest) -> None:
        """Send the cost of a lost run, with one try after each pause of ``SETTLE_AFTER_S``."""
        run = self._run
        timeout_s = self.connection.options.timeout
        for pause_s in SETTLE_AFTER_S:
            await asyncio.sleep(pause_s)
            request.request_id = uuid.uuid4().hex
            try:
                await call_unary(
                    self.connection, budget_pb2_grpc.BudgetServiceStub, request, timeout_s, read_only=False
                )
                return
            except errors.TenureError as error:
                log.info("the cost of the lost run %s of %s is not settled: %s", run.run_id, run.job, error)


def _add(*costs: Cost) -> Cost:
    return Cost(sum(each.usd_micros for each in costs), sum(each.tokens for each in costs))


def _allowance_of(share: job_pb2.Share) -> _Allowance:
    usd = share.usd_micros if share.HasField("usd_micros") else math.inf
    tokens = share.tokens if share.HasField("tokens") else math.inf
    return _Allowance(usd, tokens)


def _cost_message(usd_micros: int, tokens: int) -> job_pb2.Cost:
    return job_pb2.Cost(usd_micros=min(usd_micros, AMOUNT_MAX), tokens=min(tokens, AMOUNT_MAX))
