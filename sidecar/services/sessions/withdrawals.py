"""Withdraws the lease waits that an agent cancels together with one command, because a standby can have thousands."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from sidecar.core.coordination.commands import AcquireLease, CancelWaits
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.field_bounds import CANCELLED_WAITS_MAX
from sidecar.proposer import AsyncProposer, Failed, Failure, Outcome
from sidecar.services.calls.waiting import propose_until_decided

Withdrawal = tuple[AcquireLease, Callable[[], None]]


class Withdrawals:
    def __init__(self, proposer: AsyncProposer[Coordinator]) -> None:
        self._proposer = proposer
        self._by_session: dict[str, list[Withdrawal]] = {}

    def add(self, acquire: AcquireLease, then: Callable[[], None]) -> None:
        """Withdraw a wait. Call ``then`` after the command's events, or if this node stops first."""
        if acquire.session not in self._by_session:
            asyncio.get_running_loop().call_soon(self._propose, acquire.tenant, acquire.session)
        self._by_session.setdefault(acquire.session, []).append((acquire, then))

    def _propose(self, tenant: str, session: str) -> None:
        withdrawals = self._by_session.pop(session)
        for start in range(0, len(withdrawals), CANCELLED_WAITS_MAX):
            part = withdrawals[start : start + CANCELLED_WAITS_MAX]
            waits = tuple((acquire.name, acquire.waiter) for acquire, _ in part)
            command = CancelWaits(tenant=tenant, session=session, waits=waits)
            propose_until_decided(self._proposer, command, partial(_finish, part))


def _finish(withdrawals: list[Withdrawal], outcome: Outcome) -> None:
    if not isinstance(outcome, Failed) or outcome.failure is Failure.STOPPING:
        for _, then in withdrawals:
            asyncio.get_running_loop().call_soon(then)
