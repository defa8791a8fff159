"""``tenure status`` shows the doubtful successes of 0.9.0's workers. Today's client holds them."""

import asyncio
import json
import os
import shlex
import sys
from pathlib import Path

import pytest

from scripts import releases
from tests.upgrade.cluster import NOW, STOP_S, cluster, program_environment
from tests.upgrade.fleet import start
from tests.upgrade.test_finish import command
from tests.upgrade.test_replay import list_occurrences, run_until_idle, tie_to_parent, trigger_all

pytestmark = pytest.mark.process

WORKER = [sys.executable, str(Path(__file__).with_name("doubter.py"))]
SHOWN = {
    "skipped": "a skipped effect",
    "merged": "merged effects",
    "arguments": "changed arguments",
    "state": "unrestored state",
    "transaction": "a replayed effect from an open transaction",
}


async def list_shown(nodes):
    _, text = await command(nodes, "status", "--json")
    return {(each["job"], each["text"]) for each in json.loads(text).get("doubtful_successes", {}).get("latest", ())}


async def work(nodes, client):
    await run_until_idle(nodes, [*WORKER, nodes.address("n1")], program_environment(client))
    assert {(row.error, row.held) for row in await list_occurrences(nodes)} == {("", False)}


async def test_five_kinds_are_one_quiet_line_after_a_restart(tmp_path):
    async with cluster(tmp_path, ["n1"]) as nodes:
        await start(nodes, NOW)
        await trigger_all(nodes, (*SHOWN, "healthy", "healthy-after-lost-step"))
        await work(nodes, releases.get("0.9.0"))
        await nodes.stop("n1")
        await start(nodes, NOW)
        assert await list_shown(nodes) == set(SHOWN.items())
        status, text = await command(nodes, "status", "--all")
        (line,) = (each for each in text.splitlines() if "succeeded" in each)
        assert status == 0 and line.startswith("5 jobs succeeded with notices in the last day: tenure "), text
        _, table = await command(nodes, *shlex.split(line.partition(": tenure ")[2]))
        assert all(f"default/{job} " in table for job in SHOWN), table


async def test_kill_right_after_a_call_hides_nothing(tmp_path):
    async with cluster(tmp_path, ["n1"]) as nodes:
        await start(nodes, NOW)
        await trigger_all(nodes, ("killed",))
        old = releases.get("0.9.0")
        program = tie_to_parent([*WORKER, nodes.address("n1")])
        first = await asyncio.create_subprocess_exec(*program, env=os.environ | old.environment)
        await asyncio.wait_for(first.wait(), STOP_S)
        await work(nodes, old)
        assert await list_shown(nodes) == {("killed", SHOWN["state"]), ("killed", SHOWN["transaction"])}


async def test_todays_client_holds_the_same_handlers(tmp_path):
    async with cluster(tmp_path, ["n1"]) as nodes:
        await start(nodes, NOW)
        await trigger_all(nodes, tuple(SHOWN))
        await run_until_idle(nodes, [*WORKER, nodes.address("n1")], program_environment(NOW))
        assert sorted(row.job for row in await list_occurrences(nodes) if row.held) == sorted(SHOWN)
        assert await list_shown(nodes) == set()
