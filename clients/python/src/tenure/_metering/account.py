"""A run's allowance and spending, and their reports to the cluster.

* A run starts with an allowance from its budgets (a `Share` in the API). This process grants reservations within the
  allowance without calling the cluster.
* If a reservation exceeds the allowance, the client asks the cluster to raise the allowance to twice the needed total.
  Only one such request is sent at a time. If the cluster does not respond, nothing is reserved.
* The client reports totals, so a repeated message counts nothing twice.
* A budget can limit dollars, model tokens or both. If the handler never reports one of the limited units, the run's
  whole allowance of that unit counts as spent.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING

from tenure import errors
from tenure._connection.session import EXTEND_SHARE, Session
from tenure.usage import AMOUNT_MAX, Cost
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2

if TYPE_CHECKING:
    from tenure._connection.connection import Connection

log = logging.getLogger("tenure")

BACKOFF_FIRST_S, BACKOFF_MAX_S = 0.05, 1.0
# Seconds to wait before each try to report the real cost of a lost run. Several tries are needed, because the cluster
# may notice the loss later than this process does.
SETTLE_AFTER_S = (0, 5, 30)


class Account:
    """A run's allowance, spending and open reservations. Thread-safe. Money is in millionths of a dollar."""

    def __init__(self, connection: Connection, session: Session, run: job_pb2.Run) -> None:
        self.connection, self._session, self._run = connection, session, run
        self._lock, self._asking = threading.Lock(), asyncio.Lock()
        self._share = _bounds(run.share)
        self._usd = self._tokens = self._open_usd = self._open_tokens = 0
        self._usd_named = self._tokens_named = self._closed = self._reporting = False
        self._refusal: budget_pb2.ExtendShareResponse | None = None  # set if the last report found a budget exhausted
        # The cost up to the last checkpoint. The next attempt does not need to spend this again.
        self.checkpointed = Cost()

    @property
    def spent(self) -> Cost:
        return Cost(self._usd, self._tokens)

    def take(self, usd: int | None, tokens: int | None) -> bool:
        """Reserve the amount if it fits into the allowance, and return whether it did."""
        with self._lock:
            if self._closed:
                raise errors.RunEnded(f"run {self._run.run_id} of {self._run.job} has ended", reason="RUN_NOT_FOUND")
            if usd is not None:
                self._usd_named = True
            if tokens is not None:
                self._tokens_named = True
            usd, tokens = self._open_usd + (usd or 0), self._open_tokens + (tokens or 0)
            if self._usd + usd > self._share[0] or self._tokens + tokens > self._share[1]:
                return False
            self._open_usd, self._open_tokens = usd, tokens
            return True

    def charge(
        self, usd: int | None, tokens: int | None, freed_usd: int = 0, freed_tokens: int = 0, *, in_doubt: bool = False
    ) -> None:
        """Record a cost and free its reservation. If the allowance is exceeded, report that in the background."""
        with self._lock:
            if usd is not None:
                self._usd, self._usd_named = self._usd + usd, True
            if tokens is not None:
                self._tokens, self._tokens_named = self._tokens + tokens, True
            self._open_usd -= freed_usd
            self._open_tokens -= freed_tokens
            within = (usd or 0) <= freed_usd and (tokens or 0) <= freed_tokens
            if within or self._reporting or not self._overdrawn():
                return
            self._reporting = True
        self.connection.io_thread.post(lambda: self.connection.spawn(self._report()))

    def spend(self, usd: int | None, tokens: int | None) -> None:
        """Record a cost that had no reservation. Then raise OverBudget if a budget is known to be exhausted."""
        refusal = self._refusal
        self.charge(usd, tokens)
        if refusal is not None:
            raise self._over_budget(refusal, self._total())

    def _overdrawn(self) -> bool:
        usd, tokens = self._share
        return (self._usd + self._open_usd > usd or self._tokens + self._open_tokens > tokens) and not self._closed

    def _total(self, usd: int = 0, tokens: int = 0) -> Cost:
        with self._lock:
            return Cost(self._usd + self._open_usd + usd, self._tokens + self._open_tokens + tokens)

    def _over_budget(self, answer: budget_pb2.ExtendShareResponse, needed: Cost) -> errors.OverBudget:
        facts = {
            "budget": answer.refused_by,
            "new_window_wall_ms": str(answer.new_window_wall_ms),
            "needed_usd_micros": str(min(needed.usd_micros - self.checkpointed.usd_micros, AMOUNT_MAX)),
            "needed_tokens": str(min(needed.tokens - self.checkpointed.tokens, AMOUNT_MAX)),
        }
        return errors.OverBudget(answer.explanation, facts=facts)

    # ---- on the I/O thread ---------------------------------------------------------------------------------------

    async def take_more(self, usd: int | None, tokens: int | None, wait: float) -> None:
        """Ask the cluster for a larger allowance, and then reserve the amount.

        If the cluster rejects the request, raise OverBudget. If other reservations are open and may still free part of
        the budget, first retry for up to ``wait`` seconds.
        """
        until, pause = self._session.clock() + wait, BACKOFF_FIRST_S
        async with self._asking:
            while not self.take(usd, tokens):
                own, needed = self._open_usd or self._open_tokens, self._total(usd or 0, tokens or 0)
                answer = await self._ask(needed)
                if answer.refused_by:
                    if not (own or answer.held_by_others) or self._session.clock() + pause > until:
                        raise self._over_budget(answer, needed)
                    await asyncio.sleep(pause)
                    pause = min(2 * pause, BACKOFF_MAX_S)

    async def _ask(self, needed: Cost) -> budget_pb2.ExtendShareResponse:
        request = budget_pb2.ExtendShareRequest(
            run_id=self._run.run_id,
            token=self._run.token,
            spent=_message(*self.spent),
            needed=_message(*needed),
            wanted=_message(2 * needed.usd_micros, 2 * needed.tokens),
        )
        answer: budget_pb2.ExtendShareResponse = await self.connection.call(
            EXTEND_SHARE, lambda: request, timeout=self.connection.options.timeout, session=self._session
        )
        with self._lock:
            self._share = _bounds(answer.share)
        if not answer.refused_by:
            self._refusal = None
        return answer

    async def _report(self) -> None:
        """Report the run's spending at most once a second, for as long as it exceeds the allowance.

        Each request asks for an allowance of one unit more than was spent. A rejection then shows that the budget is
        exhausted.
        """
        while True:
            with self._lock:
                self._reporting = self._overdrawn()
                if not self._reporting:
                    return
            # Ignore a failed report. The next iteration, or the run's final report, sends the total again.
            with suppress(errors.TenureError):
                async with self._asking:
                    answer = await self._ask(self._total(self._usd_named, self._tokens_named))
                self._refusal = answer if answer.refused_by and not answer.held_by_others else None
            await asyncio.sleep(BACKOFF_MAX_S)

    def close(self) -> job_pb2.Cost | None:
        """Close the account. Return the total including open reservations, or None if the handler reported nothing."""
        first, self._closed = not self._closed, True
        total, named = list(self._total()), (self._usd_named, self._tokens_named)
        for unit, (what, remedy) in enumerate((("money", "usd= or price="), ("tokens", "tokens= or the usage"))):
            if any(total) and not named[unit] and self._share[unit] < math.inf:
                total[unit] = int(self._share[unit])
                if first:
                    text = "job %s has a budget of %s and reports none, so its estimate counts as spent. Give %s"
                    log.warning(text, self._run.job, what, remedy)
        return _message(*total) if any(named) else None

    def settle_lost(self) -> None:
        """Report the real cost of a lost run in the background. Otherwise its whole allowance counts as spent."""
        spent = self.close()
        if spent is not None and self._run.HasField("share"):
            self.connection.spawn(self._settle(spent))

    async def _settle(self, spent: job_pb2.Cost) -> None:
        run, time = self._run, self.connection.options.timeout
        request = budget_pb2.SettleRunRequest(
            tenant=run.tenant, run_id=run.run_id, session_id=self._session.id, spent=spent
        )
        for pause in SETTLE_AFTER_S:
            await asyncio.sleep(pause)
            request.request_id = uuid.uuid4().hex
            try:
                await self.connection.unary(
                    lambda channel: budget_pb2_grpc.BudgetServiceStub(channel).SettleRun(request, timeout=time),
                    timeout=time,
                    read_only=False,
                )
                return
            except errors.TenureError as error:
                log.info("the cost of the lost run %s of %s is not settled: %s", run.run_id, run.job, error)


def _bounds(share: job_pb2.Share) -> tuple[float, float]:
    usd = share.usd_micros if share.HasField("usd_micros") else math.inf
    return usd, share.tokens if share.HasField("tokens") else math.inf


def _message(usd: int, tokens: int) -> job_pb2.Cost:
    return job_pb2.Cost(usd_micros=min(usd, AMOUNT_MAX), tokens=min(tokens, AMOUNT_MAX))
