"""A run's checkpoints, result and keys against a real sidecar."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import tenure
from tenure._base.remedies import STORE_ELSEWHERE

from tests.client.sidecar_helpers import LONG, MANUAL, options, until_ended, until_served, working
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_large_checkpoints_and_results_are_stored(client: tenure.Client) -> None:
    pages: list[int] = []

    @client.job("pages", **options(retry_initial=0))
    async def handler(run: tenure.Run) -> str:
        state = run.last_checkpoint.decode() if run.last_checkpoint else ""
        while len(state) < 800_000:
            pages.append(len(state))
            state += "x" * 200_000
            await run.checkpoint(state)
            if len(pages) == 2:
                raise OSError("once")
        return state + "\ud83d"

    async with working(client):
        await until_served(client, "pages")
        await client.trigger_job("pages")
        await until_ended(client, "pages", state="succeeded")
    (shown,), _ = await client.explain("pages")
    assert (pages, shown.result) == ([0, 200_000, 400_000, 600_000], b"x" * 800_000 + b"?")


@pytest.mark.parametrize("too_much", [LONG, object()])
async def test_oversized_checkpoint_fails_run_without_retry(client: tenure.Client, too_much: object) -> None:
    attempts: list[int] = []
    job = f"endless {type(too_much).__name__}"

    @client.job(job, **options(retry_initial=0))
    async def handler(run: tenure.Run) -> None:
        attempts.append(run.attempt)
        await run.checkpoint(too_much)

    async with working(client):
        await until_served(client, job)
        await client.trigger_job(job)
        shown = await until_ended(client, job, state="failed")
    assert (attempts, shown.reason) == ([1], "not retryable")


async def test_result_above_the_entry_size_does_not_repeat_the_run(folder: Path) -> None:
    node = sidecars.one(folder, entry_bytes_max=256 << 10)
    node.start()
    try:
        await node.ready()
        async with tenure.connect(node.address) as client:
            client.job("long", **MANUAL)(lambda run: "x" * 300_000)
            async with working(client):
                await until_served(client, "long")
                await client.trigger_job("long")
                shown = await until_ended(client, "long", state="succeeded")
    finally:
        node.kill()
    assert shown.attempt == 1 and "entry_bytes_max" in shown.reason


async def test_outcome_reports_dropped_result(client: tenure.Client) -> None:
    client.job("long", **MANUAL)(lambda run: LONG)
    async with working(client):
        await until_served(client, "long")
        await client.trigger_job("long")
        shown = await until_ended(client, "long", state="succeeded")
    assert shown.reason == f"result_not_kept: it has 1000000 bytes, at most 900000 are kept. {STORE_ELSEWHERE}"


async def test_job_with_many_large_results_stays_readable(client: tenure.Client) -> None:
    client.job("large", **MANUAL)(lambda run: "x" * 890_000)
    async with working(client):
        await until_served(client, "large")
        for _ in range(6):
            await client.trigger_job("large", payload="go")

        async def done() -> bool:
            return [each.state for each in await client.occurrences("large")] == ["succeeded"] * 6

        await eventually(done, timeout_s=60.0)
        assert len((await client.get_job("large")).recent) > 1
        (shown,), _ = await client.explain("large")
        assert len(shown.result) == 890_000


async def test_oversized_field_is_rejected_and_session_survives(client: tenure.Client) -> None:
    large = "x" * 5_000_000
    async with client.lease("important") as lease:
        session = client.session_id
        refused: list[tuple[str, Callable[[], Any]]] = [
            ("metadata", lambda: client.acquire("m", metadata=large)),
            ("name", lambda: client.acquire(large)),
            ("key", lambda: client.begin(large)),
            ("payload", lambda: client.trigger_job("j", payload=large)),
            ("request", lambda: client.set_switch("pause", large)),
        ]
        for name, call in refused:
            with pytest.raises(tenure.TooLarge, match=name):
                await call()
        await (await client.acquire("other")).release()
        assert (lease.valid, client.session_id) == (True, session)


async def test_run_has_idempotency_key_and_local_due_time(client: tenure.Client) -> None:
    runs: list[tenure.Run] = []

    @client.job("Bericht für Tōkyō", **options(schedule="30 0 * * *", zone="Asia/Tokyo"))
    async def handler(run: tenure.Run) -> None:
        runs.append(run)

    async with working(client):
        await until_served(client, "Bericht für Tōkyō")
        await client.trigger_job("Bericht für Tōkyō")
        await eventually(lambda: runs)
    (run,) = runs
    assert re.fullmatch(r"Bericht-f-r-T-ky-\d{13}-[0-9a-f]{24}", run.idempotency_key)
    keys = [run.key(effect) for effect in ("mail", "Mail", "an Jürgen/../x\r\n", "", "x" * 900)]
    assert keys[0] == f"{run.idempotency_key}-mail"
    assert all(re.fullmatch("[A-Za-z0-9._-]{1,255}", key) for key in keys)
    assert len({key.lower() for key in keys}) == len(keys)
    assert (run.zone, run.due_local, run.due_local.utcoffset()) == ("Asia/Tokyo", run.due, timedelta(hours=9))
