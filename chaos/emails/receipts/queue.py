"""Triggers receipt emails and polls their occurrences through the public client, as an application would."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import tenure

from chaos.emails.plan import customer_address
from chaos.emails.receipts.agent import JOBS
from chaos.emails.receipts.verdict import Period

# Receipts use higher customer numbers than the newsletter (the first part of the scenario), so the logs never confuse
# the two.
FIRST_CUSTOMER = 2_001
TIMEOUT_S = 60
LISTED_MAX = 1_000


class OccurrenceId(NamedTuple):
    job: str
    due_wall_ms: int
    sequence: int


def due_time(due_wall_ms: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=due_wall_ms)


class Queue:
    def __init__(self, addresses: str, accepted: dict[str, Period], batch_size: int) -> None:
        """Create the queue. It records each accepted trigger in ``accepted``."""
        self.period = Period.BEFORE_BACKUP
        self.ids: dict[str, OccurrenceId] = {}
        self._addresses = addresses
        self._accepted = accepted
        self._batch_size = batch_size
        self._next_customer = FIRST_CUSTOMER
        self._client: tenure.Client

    @contextlib.asynccontextmanager
    async def open_client(self) -> AsyncIterator[None]:
        connecting = tenure.connect(
            self._addresses, ttl_ms=TIMEOUT_S * 1_000, timeout=TIMEOUT_S, connect_timeout=TIMEOUT_S
        )
        async with connecting as self._client:
            yield

    def new_batch(self) -> dict[str, list[str]]:
        """Return new customers for each job."""
        batch = {}
        for job in JOBS:
            batch[job] = [customer_address(self._next_customer + n) for n in range(self._batch_size)]
            self._next_customer += self._batch_size
        return batch

    async def submit(self, batch: dict[str, list[str]]) -> None:
        await asyncio.gather(*(self._trigger(job, customers) for job, customers in batch.items()))

    async def find(self, *states: str, jobs: Sequence[str] = JOBS) -> list[tenure.OccurrenceInfo]:
        """Return the occurrences that are in one of these states."""
        lists = await asyncio.gather(*(self._client.occurrences(job, limit=LISTED_MAX) for job in jobs))
        return [each for occurrences in lists for each in occurrences if each.state in states]

    async def explain(self, occurrence: tenure.OccurrenceInfo) -> str:
        _, explanation = await self._client.explain(occurrence.job, due_time(occurrence.due_wall_ms))
        return explanation

    async def _trigger(self, job: str, customers: list[str]) -> None:
        for customer in customers:
            occurrence = await self._client.trigger_job(job, payload={"to": customer})
            self.ids[customer] = OccurrenceId(job, occurrence.due_wall_ms, occurrence.sequence)
            self._accepted[customer] = self.period
