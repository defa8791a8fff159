"""Starting and cancelling handlers."""

from __future__ import annotations

import asyncio
import math
from unittest.mock import Mock

import pytest
import tenure
from tenure._jobs import leftovers

from tests.client.session_helpers import run_of
from tests.client.timed import connected, settle, working
from tests.support.waiting import eventually


def test_a_handler_is_cancelled_once(connection):
    run = run_of(connection)
    run.stop = Mock()
    run.cancel("timeout")
    run.cancel("stopped")
    assert (run.stop.call_count, run.interrupt_cause, run.valid) == (1, "timeout", False)


@pytest.mark.parametrize("left_s", [math.inf, 0], ids=["waited for", "named"])
async def test_run_waits_for_tasks_its_handler_started(server, clock, monkeypatch, left_s):
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", left_s)
    go = asyncio.Event()
    tasks = []
    async with connected(server, clock) as client:

        @client.job("digest")
        async def handler(run):
            tasks.append(asyncio.create_task(go.wait(), name="upload"))
            raise tenure.Retry("failed")

        async with working(client, server):
            run = server.assign(client.session_id)
            await eventually(lambda: tasks)
            if left_s:
                await settle(client)
                assert not server.reports
                go.set()
            _, report = await server.until_reported(run)
            go.set()
    assert ("upload" in report.error) == (left_s == 0)
