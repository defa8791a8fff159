"""Edits and an operator's caps on three nodes, which restart in the middle."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest
import tenure
from tenure.v1.cluster_pb2 import GetStatusRequest
from tenure.v1.cluster_pb2_grpc import ClusterServiceStub

from sidecar.core.kernel.levels import LEVEL
from tests.client.sidecar_helpers import working
from tests.end_to_end.operating import DEADLINE_S, PATIENT, command
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

JOB = {"owner": "a", "runbook_url": "https://a.example"}
CAPS = {"budget": "team", "max_cost_micros": 5, "max_tokens": 6, "limits": ["api"], "on_failure": "alerts"}


@pytest.fixture
def nodes(tmp_path):
    nodes = list(sidecars.three(tmp_path, **PATIENT).values())
    for node in nodes:
        node.settings |= {"socket": None, "operator_socket": node.socket, "agent_socket": f"{node.socket}.agent"}
    return nodes


async def has_its_level(node):
    async with node.channel() as channel:
        status = await ClusterServiceStub(channel).GetStatus(GetStatusRequest(), timeout=DEADLINE_S)
    return status.feature_level.level == LEVEL


@asynccontextmanager
async def started(nodes):
    """Start the nodes, and yield an operator's client and an agent's. Then kill the nodes."""
    patience = {"timeout": DEADLINE_S, "connect_timeout": DEADLINE_S}
    try:
        for node in nodes:
            node.start()
        await sidecars.all_ready(nodes)
        for node in nodes:
            await eventually(lambda node=node: has_its_level(node))
        async with (
            tenure.connect(nodes[0].address, **patience) as operator,
            tenure.connect(f"{nodes[1].address}.agent", **patience) as bot,
        ):
            yield operator, bot
    finally:
        for node in nodes:
            node.kill()


async def caps_of(client, name):
    options = (await client.get_job(name)).options
    return {each: options[each] for each in CAPS if each in options}


async def test_agent_keeps_the_caps_that_it_omits(nodes, tmp_path):
    async with started(nodes) as (operator, bot):
        for name in ("capped", "coded"):
            await operator.apply_job(name, **JOB, **CAPS, schedule="0 7 29 2 *", zone="Asia/Tokyo")
        await bot.apply_job("own", **JOB, **CAPS)

    async with started(nodes) as (operator, bot):
        for blank in ("schedule", "zone", "budget"):
            with pytest.raises(tenure.InvalidArgument, match=rf"reset=\['{blank}'\]"):
                await bot.edit_job("capped", **{blank: None})
        for name, kept in (("capped", CAPS), ("own", {})):
            await bot.apply_job(name, **JOB, schedule="0 8 29 2 *")
            assert await caps_of(bot, name) == kept

        file = tmp_path / "jobs.yaml"
        file.write_text("jobs: [{name: capped, owner: a, runbook_url: 'https://a.example', schedule: 0 8 29 2 *}]")
        shown = await command("job", "apply", "-f", file, "--dry-run", "--address", f"{nodes[1].address}.agent")
        assert "unchanged" in shown and "max_tokens" not in shown

        await bot.edit_job("capped", reset=["budget"])
        await bot.apply_job("capped", **JOB, max_cost_micros=0, limits=[], on_failure="")
        assert await caps_of(bot, "capped") == {"max_tokens": 6}

        bot.job("coded", **JOB, replace=True, limits=[], max_tokens=0)(print)
        async with working(bot):
            await eventually(lambda: has_workers(bot, "coded"))
        assert (await caps_of(bot, "coded")).keys() == {"budget", "max_cost_micros", "on_failure"}


async def has_workers(client, name):
    return (await client.get_job(name)).workers


async def states_of(client, name):
    return [each.state for each in await client.occurrences(name)]


async def test_edits_reach_reminders_that_wait_for_a_worker(nodes):
    names = ("text", "disabled", "moved")
    async with started(nodes) as (_, bot):
        for name in names:
            await bot.apply_job(f"task:{name}", **JOB, after=0, payload="old")
            await eventually(lambda name=name: bot.occurrences(f"task:{name}"))
        await bot.edit_job("task:text", payload="new")
        await bot.edit_job("task:disabled", enabled=False)
        await bot.edit_job("task:moved", schedule=datetime(2090, 1, 1, tzinfo=UTC))

    sent = []
    async with started(nodes) as (_, bot):

        @bot.job("task:*")
        async def send(run):
            sent.append((run.job, run.payload))

        async with working(bot):
            await bot.wait_for_result((await bot.occurrences("task:text"))[0])
            assert [await states_of(bot, f"task:{name}") for name in names] == [
                ["succeeded"],
                ["pending"],
                ["cancelled"],
            ]
            explained = await command("explain", "task:disabled", "--address", nodes[0].address)
            assert "disabled" in explained and "Enable the job" in explained
            await command("status", "--all", "--address", nodes[0].address)
            await bot.edit_job("task:disabled", enabled=True, payload="later")
            await bot.wait_for_result((await bot.occurrences("task:disabled"))[0])
    assert sent == [("task:text", b"new"), ("task:disabled", b"later")]
