"""The calls that `Agent` forwards. Each connects if necessary, and calls the method of `Client` with its name."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar

from tenure._api.client import Client
from tenure._api.sync import SyncClient, copy_description
from tenure._base import errors
from tenure._base.values import LeaseInfo
from tenure._session.watching import OutageLog, check_on_outage

P = ParamSpec("P")
T = TypeVar("T")


def _forward(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[AgentCalls, P], Coroutine[Any, Any, T]]:
    """Return a method for `Agent` that borrows a client and calls ``method`` on it."""

    async def call(self: AgentCalls, /, *args: P.args, **kwargs: P.kwargs) -> T:
        async with self._borrow() as client:
            bound: Callable[P, Coroutine[Any, Any, T]] = getattr(client, method.__name__)
            return await bound(*args, **kwargs)

    copy_description(method, call, f"Agent.{method.__name__}")
    return call


def _forward_iterator(
    method: Callable[Concatenate[Client, P], AsyncIterator[T]],
) -> Callable[Concatenate[AgentCalls, P], AsyncIterator[T]]:
    """Like `_forward`, for a method that yields items."""

    async def call(self: AgentCalls, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        async with self._borrow() as client:
            bound: Callable[P, AsyncIterator[T]] = getattr(client, method.__name__)
            async for item in bound(*args, **kwargs):
                yield item

    copy_description(method, call, f"Agent.{method.__name__}")
    return call


def _blocking(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[AgentCalls, P], T]:
    """Like `_forward`, but return the blocking ``NAME_sync`` form."""
    name = method.__name__

    def call(self: AgentCalls, /, *args: P.args, **kwargs: P.kwargs) -> T:
        # Blocking an event loop could deadlock: the job that this call waits for may have to run in that loop.
        if asyncio._get_running_loop() is not None:
            raise TypeError(f"{name}_sync would block this event loop: await agent.{name}(...)")
        with self._borrow_sync() as client:
            bound: Callable[P, T] = getattr(client, name)
            return bound(*args, **kwargs)

    copy_description(method, call, f"Agent.{name}_sync")
    return call


class AgentCalls:
    def _borrow(
        self, on_timeout: Callable[[errors.ConnectError], None] | None = None
    ) -> AbstractAsyncContextManager[Client]:
        """Lend the connected client of this event loop for one call.

        ``on_timeout`` receives the error after each ``connect_timeout``. Unless it raises, the wait continues.
        """
        raise NotImplementedError

    def _borrow_sync(self) -> AbstractContextManager[SyncClient]:
        """Lend the connected client of all threads for one call."""
        raise NotImplementedError

    trigger_job = _forward(Client.trigger_job)
    wait_for_result = _forward(Client.wait_for_result)
    trigger_job_sync = _blocking(Client.trigger_job)
    wait_for_result_sync = _blocking(Client.wait_for_result)
    apply_job = _forward(Client.apply_job)
    edit_job = _forward(Client.edit_job)
    get_job = _forward(Client.get_job)
    retry_job = _forward(Client.retry_job)
    delete_job = _forward(Client.delete_job)
    list_jobs = _forward_iterator(Client.list_jobs)
    occurrences = _forward(Client.occurrences)
    get_occurrence = _forward(Client.get_occurrence)
    cancel_occurrence = _forward(Client.cancel_occurrence)
    set_budget = _forward(Client.set_budget)
    get_budget = _forward(Client.get_budget)
    delete_budget = _forward(Client.delete_budget)
    list_approvals = _forward(Client.list_approvals)
    decide_approval = _forward(Client.decide_approval)
    get_lease = _forward(Client.get_lease)
    retire_election = _forward(Client.retire_election)

    async def observe(self, name: str, *, on_outage: Literal["retry", "raise"] = "raise") -> AsyncIterator[LeaseInfo]:
        """Yield the current state of a lease, and then its latest state after each change. Quick changes are merged.

        If its sidecar fails or is partitioned, the iterator reconnects, to the next address if there are several. If
        none responds, it logs the outage and yields nothing, so the last state may be outdated.

        With ``on_outage="raise"``, it raises Unavailable after the session's TTL or the agent's ``timeout``, whichever
        is longer, or ConnectError if the agent has never connected. With "retry", it waits for a sidecar and then
        yields the current state. Permanent errors and `close` end it in both modes.
        """
        check_on_outage(on_outage)
        outage = OutageLog(name)

        def on_timeout(error: errors.ConnectError) -> None:
            outage.warn(error)
            if on_outage == "raise":
                raise error

        async with self._borrow(on_timeout) as client:
            async for state in client.observe(name, on_outage=on_outage):
                outage.end()
                yield state
