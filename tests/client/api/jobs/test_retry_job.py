"""`retry_job` against a real sidecar, with a server that counts the model calls and emails that reach it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import tenure

from tests.client.sidecar_helpers import options, until_ended, working

pytestmark = pytest.mark.process


async def request(socket: Path, line: str) -> str:
    reader, writer = await asyncio.open_unix_connection(socket)
    writer.write(f"{line}\n".encode())
    await reader.read()
    writer.close()
    return line


draft = tenure.step(request, name="draft")
email = tenure.effect(request, name="email")


class Shop:
    """A handler that pays for a text, emails Ann, and then fails until the outage is over."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self.requests: Counter[str] = Counter()
        self.inputs: list[tuple[str, object, bytes]] = []
        self.outage = True

    async def count(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.requests[(await reader.readline()).decode().strip()] += 1
        writer.close()

    async def handler(self, run: tenure.Run) -> None:
        self.inputs.append((run.idempotency_key, run.json(), run.last_checkpoint or b""))
        await draft(self.socket, "model")
        await email(self.socket, "email ann")
        await run.checkpoint("ann is done")
        if self.outage:
            raise RuntimeError("the provider is down")
        await email(self.socket, "email bob")


@pytest.fixture
async def shop(folder: Path) -> AsyncIterator[Shop]:
    made = Shop(folder / "shop.sock")
    async with await asyncio.start_unix_server(made.count, made.socket):
        yield made


@pytest.mark.parametrize("origin", ["scheduled", "triggered", "paused"])
async def test_retry_repeats_no_step_or_effect(client: tenure.Client, shop: Shop, origin: str) -> None:
    client.job(origin)(shop.handler)
    if origin == "scheduled":
        await client.apply_job(origin, **options(attempts_max=1, after=0, payload={"order": 7}))
    else:
        await client.apply_job(origin, **options(attempts_max=1))
        await client.trigger_job(origin, payload={"order": 7})
    pause = await client.set_switch("pause", "maintenance", job=origin) if origin == "paused" else None
    async with working(client):
        if pause is not None:
            assert [each.state for each in await client.occurrences(origin)] == ["pending"]
            await client.clear_switch(pause.switch_id, "done")
        failed = await until_ended(client, origin, state="failed")
        assert (failed.can_retry, failed.why_no_retry, failed.restored, failed.retries) == (True, "", False, 0)
        shop.outage = False
        assert (await client.retry_job(origin, dry_run=True)).state == "failed"
        await client.retry_job(failed)
        done = await until_ended(client, origin, state="succeeded")
    assert (done.due_wall_ms, done.sequence, done.retries) == (failed.due_wall_ms, failed.sequence, 1)
    assert shop.requests == {"model": 1, "email ann": 1, "email bob": 1}
    key = shop.inputs[0][0]
    assert shop.inputs == [(key, {"order": 7}, b""), (key, {"order": 7}, b"ann is done")]


async def test_the_synchronous_client_lists_and_retries(address: str, client: tenure.Client, shop: Shop) -> None:
    def repair() -> list[str]:
        with tenure.connect_sync(address) as sync:
            for occurrence in sync.occurrences("sync-*", state="failed", since="1h", limit=None):
                sync.retry_job(occurrence)
            return [job.name for job in sync.list_jobs("sync-*")]

    client.job("sync-ann", **options(attempts_max=1))(shop.handler)
    await client.apply_job("sync-ann", **options(attempts_max=1))
    async with working(client):
        await client.trigger_job("sync-ann", payload=[])
        await until_ended(client, "sync-ann", state="failed")
        shop.outage = False
        assert await asyncio.to_thread(repair) == ["sync-ann"]
        await until_ended(client, "sync-ann", state="succeeded")
    assert shop.requests["email ann"] == 1
