"""Defining, triggering and changing jobs against a real sidecar."""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import tenure

from tests.client.sidecar_helpers import MANUAL, options, until_ended, until_served, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.mark.parametrize("time", [math.inf, 1e12, timedelta(days=10_000), timedelta(seconds=20), "1m", None])
async def test_calls_accept_extreme_durations(address: str, time: Any) -> None:
    async with tenure.connect(address, timeout=time, connect_timeout=time) as client:
        lease = await client.acquire("x", wait=time, timeout=time, lock_delay_ms=timedelta(seconds=1))
        assert [held.name async for held in client.list_leases(timeout=time)] == ["x"]
        assert (await client.check("x", lease.token, timeout=time)).current
        await lease.release(timeout=time)
        await client.apply_job("j", **options(run_timeout=time, history_age=math.inf))
        switch = await client.set_switch("pause", "test", job="j", expires_after=math.inf, timeout=time)
        assert switch.remaining_ms == 0
        if time in (1e12, timedelta(days=10_000)):  # A delay is no timeout, and must not come early.
            with pytest.raises(tenure.InvalidArgument, match="at most 30 days"):
                tenure.Retry(after=time)
        else:
            assert tenure.Retry(after=time).after >= (20 if time else 0)
    for wrong in (-1, math.nan, "soon"):
        with pytest.raises(tenure.InvalidArgument, match="timeout"):
            tenure.connect(address, timeout=wrong)


async def test_triggers_queue_and_share_a_follow_up(client: tenure.Client) -> None:
    done: list[Any] = []
    go = asyncio.Event()

    @client.job("invoice", **MANUAL)
    async def handler(run: tenure.Run) -> None:
        await go.wait()
        done.append(run.payload and run.json())

    async with working(client):
        await until_served(client, "invoice")
        for customer in range(20):
            await client.trigger_job("invoice", payload={"customer": customer})
        follow_up = await client.trigger_job("invoice")
        assert (await client.trigger_job("invoice", must_run=True)).ref == follow_up.ref
        go.set()
        await client.wait_for_result(follow_up)
    assert done == [*({"customer": customer} for customer in range(20)), b""]


async def test_repeated_trigger_reports_a_missed_occurrence(
    client: tenure.Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.apply_job("late", **MANUAL)
    first = await client.trigger_job("late", key="a")
    missed = replace(first, state="missed", reason="starting_deadline")  # A real one takes a month.
    monkeypatch.setattr("tenure._api.jobs.calls.occurrence_info", lambda *_, **__: missed)
    assert await client.trigger_job("late", key="a") == missed
    assert "job 'late' was triggered, but will not run: missed (starting_deadline)" in caplog.text
    with pytest.raises(tenure.Skipped, match="starting_deadline"):
        await client.trigger_job("late", key="a", must_run=True)


async def test_retention_needs_a_key_and_a_valid_time(client: tenure.Client) -> None:
    await client.apply_job("kept", **MANUAL)
    for wrong in ({"retention_ms": 60_000}, *({"key": "a", "retention_ms": each} for each in (0, timedelta(days=91)))):
        with pytest.raises(tenure.InvalidArgument, match="retention_ms"):
            await client.trigger_job("kept", **wrong)
    assert not (await client.trigger_job("kept", key="a", retention_ms=timedelta(hours=1))).repeated


async def test_one_off_reminder_runs_once_and_is_removed(client: tenure.Client) -> None:
    came: list[str] = []
    client.job("remind-*")(lambda run: came.append(run.job))
    now = datetime.now(UTC)
    async with working(client):
        await client.apply_job("remind-now", **options(schedule=now))
        await client.apply_job("remind-late", **options(schedule=now - timedelta(minutes=5)))
        await client.apply_job("remind-soon", **options(after=0.2))
        await eventually(lambda: sorted(came) == ["remind-late", "remind-now", "remind-soon"], timeout_s=30.0)
        await client.apply_job("remind-now", **options(schedule=now))  # the program starts again
        await client.delete_job("remind-now")
        with pytest.raises(tenure.NotFound):
            await client.get_job("remind-now")
        await client.apply_job("remind-now", **options(schedule=now))
        await client.trigger_job("remind-soon")
        await eventually(lambda: came.count("remind-soon") == 2)
    assert came.count("remind-now") == 1, "its due time has been dealt with"


async def test_deploy_updates_schedule_but_keeps_operator_edit(
    address: str, client: tenure.Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "tenure")

    class Agent:
        """A process with some version of the code."""

        serve = 0

        def __init__(self, cron: str) -> None:
            self._cron = cron

        async def __aenter__(self) -> None:
            self._client = await tenure.connect(address)
            self._client.job("sync", **options(schedule=self._cron, run_timeout=60))(lambda run: None)
            self._work = asyncio.create_task(self._client.work())
            Agent.serve += 1
            await eventually(self._serves, timeout_s=30.0)

        async def _serves(self) -> bool:
            try:
                return (await client.get_job("sync")).workers == Agent.serve
            except tenure.NotFound:
                return False

        async def __aexit__(self, *error: object) -> None:
            Agent.serve -= 1
            await self._client.close()
            await self._work

    async def has(cron: str) -> None:
        async def it_has() -> bool:
            return cron in (await client.get_job("sync")).schedule_text

        await eventually(it_has, what=f"the schedule {cron}")

    async with Agent("0 2 * * *"):
        await has("0 2 * * *")
        async with Agent("0 3 * * *"):
            await has("0 3 * * *")
            async with Agent("0 2 * * *"):  # an old replica that starts again
                await has("0 3 * * *")
        await has("0 2 * * *")  # a rollback
    await client.apply_job("sync", **options(schedule="0 2 * * *", run_timeout=120))
    caplog.clear()
    async with Agent("0 2 * * *"):
        assert "timeout: 1 min in the code, 2 min in the cluster" in caplog.text
    async with Agent("0 4 * * *"):
        await has("0 4 * * *")
        assert "timeout: 1 min in the code, 2 min in the cluster" in caplog.text


async def test_failing_job_auto_pauses_and_allows_manual_trigger(client: tenure.Client) -> None:
    works = False

    @client.job("poll", **options(pause_after_failures=2, attempts_max=1))
    async def handler(run: tenure.Run) -> None:
        if not works:
            raise OSError("no money left")

    async with working(client):
        await until_served(client, "poll")
        for _ in range(2):
            await client.trigger_job("poll")
            await until_ended(client, "poll", state="failed")
        with pytest.raises(tenure.SwitchedOff, match=r"failed 2 times in a row.*no money left") as off:
            await client.trigger_job("poll")
        works = True
        await client.trigger_job("poll", despite_pause=True)
        await until_ended(client, "poll", state="succeeded")
        await client.clear_switch(off.value.switch_id, "it works")
        await client.trigger_job("poll")
