"""A protected job through the agent and operator sockets, with a released client, and after a restore."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import tenure
from tenure.v1.cluster_pb2 import GetStatusRequest
from tenure.v1.cluster_pb2_grpc import ClusterServiceStub

from scripts.releases import LATEST
from sidecar.cli.app import run
from sidecar.cli.terminal.failures import REFUSED
from sidecar.core.kernel.levels import LEVEL
from tests.end_to_end.operating import command
from tests.support import sidecars
from tests.support.waiting import eventually
from tests.upgrade.cluster import STOP_S
from tests.upgrade.test_deleted_jobs import agent

pytestmark = pytest.mark.process

# tests/upgrade/definer.py defines a job of this name with another owner.
JOB = "paused"
OPTIONS = {"owner": "operators", "runbook_url": "https://runbooks.test/job", "schedule": "0 0 1 1 *"}


def node_in(folder: Path, **settings: object) -> sidecars.Process:
    folder.mkdir()
    node = sidecars.one(
        folder, socket=None, agent_socket=folder / "agent.sock", operator_socket=folder / "operator.sock", **settings
    )
    node.socket = folder / "operator.sock"
    return node


@asynccontextmanager
async def clients_of(node: sidecars.Process) -> AsyncIterator[tuple[tenure.Client, tenure.Client]]:
    """Start the node, and yield a client with the operator role and one with the agent role."""
    node.start()
    try:
        await node.ready()
        async with node.channel() as channel:

            async def has_its_level() -> bool:
                status = await ClusterServiceStub(channel).GetStatus(GetStatusRequest(), timeout=STOP_S)
                return status.feature_level.level == LEVEL

            await eventually(has_its_level)
        async with tenure.connect(node.address) as operator, tenure.connect(agent_address(node)) as bot:
            yield operator, bot
    finally:
        node.kill()


def agent_address(node: sidecars.Process) -> str:
    return f"unix:{node.settings['agent_socket']}"


async def assert_protected(bot: tenure.Client) -> None:
    assert await bot.apply_job(JOB, **OPTIONS) == 1
    for attempt in (
        lambda: bot.apply_job(JOB, **OPTIONS, payload="other"),
        lambda: bot.delete_job(JOB),
        lambda: bot.set_switch("kill", "test", job=JOB),
    ):
        with pytest.raises(tenure.PermissionDenied, match=r"is protected.*Ask an operator"):
            await attempt()


async def test_agents_serve_a_protected_job_but_cannot_change_it(tmp_path, capsys):
    old = node_in(tmp_path / "a")
    new = node_in(tmp_path / "b", cluster_id="c2", bootstrap="false")
    file = tmp_path / "jobs.yaml"
    backup = tmp_path / "backup"

    async def cli(words: str, address: str = old.address, status: int = 0) -> str:
        ended = await asyncio.to_thread(run, [*words.split(), "--address", address])
        output = "".join(capsys.readouterr())
        assert ended == status, output
        return output

    async with clients_of(old) as (operator, bot):
        await operator.apply_job(JOB, **OPTIONS, protected=True)
        await assert_protected(bot)
        with pytest.raises(tenure.PermissionDenied, match="with a payload"):
            await bot.trigger_job(JOB, payload="other")
        for release in (LATEST, "now"):
            async with agent(operator, agent_address(old), release, closing_at=old.address) as log:
                while b"the job is protected" not in (line := await asyncio.wait_for(log.readline(), STOP_S)):
                    assert line, "the agent has exited"
                assert b"owner: 'tests' in the code, 'operators' in the cluster" in await log.readline()
                await bot.trigger_job(JOB, must_run=True)

                async def is_done() -> bool:
                    job = await bot.get_job(JOB)
                    return not job.pending and not job.running

                await eventually(is_done)
        assert "2 succeeded" in (shown := await cli(f"job show {JOB}")) and "only an operator can change" in shown
        assert JOB not in await cli("job prune --dry-run")

        exported = await cli(f"job show {JOB} -o yaml")
        assert "protected: true" in exported
        file.write_text(exported.replace("protected: true", ""))
        assert "protected" in await cli(f"job apply -f {file} --dry-run")
        assert "unchanged" in await cli(f"job apply -f {file} --dry-run", agent_address(old))
        file.write_text(exported.replace("operators", "bots"))
        for words in (f"job apply -f {file}", f"job delete {JOB} --reason x", f"pause {JOB} --reason x"):
            assert "is protected" in await cli(f"{words} --dry-run", agent_address(old), status=REFUSED)
        await cli(f"backup save {backup}")

    await command(
        "backup", "restore", backup, **{name: each for name, each in new.settings.items() if each is not None}
    )
    async with clients_of(new) as (operator, bot):
        await assert_protected(bot)
        await operator.apply_job(JOB, **OPTIONS)
        await bot.delete_job(JOB)


async def test_agent_defines_job_without_operator_only_options(tmp_path, caplog):
    async with clients_of(node_in(tmp_path / "a")) as (_, bot):
        with pytest.raises(ValueError, match="An operator sets protected"):
            bot.job("own", **OPTIONS, protected=True)

        @bot.job("own", **OPTIONS, free=True)
        async def handle(run: tenure.Run) -> None:
            bot.stop_work()

        working = asyncio.create_task(bot.work())
        await eventually(lambda: "free: True in the code, False in the cluster" in caplog.text)
        assert "only an operator can set the option free" in caplog.text
        await bot.trigger_job("own")
        await asyncio.wait_for(working, STOP_S)
