"""Agents that somebody else has written. The small one of the examples is safe because it checks its token."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
import tenure
from msgspec.structs import replace

from chaos.checking import check_history
from chaos.history import Header, Writer, join
from chaos.live.agents import Agents
from chaos.live.cluster import Cluster
from chaos.live.requests import Access
from chaos.live.schedule import AgentsError
from chaos.live.user_agents import Program, UserAgents
from chaos.live.workload import Workload
from sidecar.dev.errors import DevError
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
AGENT = (EXAMPLES / "report_agent.py").read_text()  # the module "examples.report_agent"
CHECK = 'if any(effect["token"] > run.token for effect in before):'
QUIET = Workload(rate_per_s=5, clients=2, sessions=1, plain_clients=1, jobs=0, post_ms=0)
PARTS = {0, 1, 2, 3}


def program(folder: Path, command: str = "python report_agent.py", jobs: str = "report.yaml") -> Program:
    return Program(command=command, jobs=str(EXAMPLES / jobs), effects=str(folder / "effects.jsonl"))


class Noted:
    """The notes that the agents have written so far."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def parts(self, due_ms: int, token: int = 0) -> set[int]:
        """Return the parts of one attempt, or of all attempts."""
        return {each["part"] for each in self._lines() if each["due_ms"] == due_ms and token in (0, each["token"])}

    def at_work(self) -> tuple[int, int]:
        """The newest due time and its token, if it is half done; else zeros."""
        last = (self._lines() or [{"due_ms": 0, "token": 0}])[-1]
        half = self.parts(last["due_ms"]) == {0, 1}
        return (last["due_ms"], last["token"]) if half else (0, 0)

    def _lines(self) -> list[dict[str, int]]:
        return [json.loads(line) for line in self._path.read_text().split("\n")[:-1]] if self._path.exists() else []


@pytest.mark.parametrize("checked", [True, False])
async def test_example_agent_is_safe_only_with_fencing_check(
    checked: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One is stopped in the middle of its work, and wakes up when another has done it."""
    assert CHECK in AGENT
    (tmp_path / "report_agent.py").write_text(AGENT if checked else AGENT.replace(CHECK, "if False:"))
    monkeypatch.chdir(tmp_path)
    noted = Noted(tmp_path / "effects.jsonl")
    started_us = time.monotonic_ns() // 1_000
    writer = Writer(tmp_path / "run.jsonl", started_us)
    async with Cluster(tmp_path / "cluster", writer) as cluster:
        await cluster.until_ready()
        addresses = {node: cluster.address(node) for node in cluster.nodes}
        user_agents = UserAgents(program(tmp_path), tmp_path, Access())
        async with Agents(
            addresses, QUIET, tmp_path / "agents", started_us=started_us, user_agents=user_agents
        ) as agents:
            while True:
                await eventually(lambda: noted.at_work()[0] and agents.holder(), 60, "work that is half done")
                victim = agents.holder()
                agents.pause(victim)
                due_ms, token = noted.at_work()
                if due_ms and agents.holder() == victim:
                    break
                agents.resume(victim)  # it was faster
            await eventually(lambda: noted.parts(due_ms) - noted.parts(due_ms, token), 60, "another attempt")
            await eventually(lambda: noted.parts(due_ms) == PARTS, 60, "its end")
            agents.resume(victim)
            await eventually(lambda: noted.parts(due_ms + 4_000) == PARTS, 60, "later work")
    writer.close()
    header = Header(scenario="test", started_wall_ms=0, started_us=started_us, nodes=cluster.nodes)
    history = join([header, *agents.records()])
    found = {(finding.count, finding.kind) for finding in check_history(history).findings}
    assert found == (set() if checked else {("twice", "effect-twice")})
    assert len(history.effects) >= 3 * len(PARTS)


async def test_broken_user_agent_is_reported(tmp_path: Path) -> None:
    with pytest.raises(DevError, match=r"nothing\.yaml"):
        UserAgents(program(tmp_path, jobs="nothing.yaml"), tmp_path, Access())
    writer = Writer(tmp_path / "run.jsonl")
    user_agents = UserAgents(program(tmp_path, "python -c 'import nothing'"), tmp_path, Access())
    async with Cluster(tmp_path / "cluster", writer, size=1) as cluster:
        await cluster.until_ready()
        agents = Agents(
            {"n1": cluster.address("n1")}, QUIET, tmp_path / "agents", started_us=0, user_agents=user_agents
        )
        with pytest.raises(AgentsError, match=r"exited unexpectedly: status 1: .*No module named 'nothing'"):
            async with agents:
                await eventually(agents.problem, 60, "a word about it")
                raise AgentsError(agents.problem())
        async with tenure.connect(cluster.address("n1")) as client:
            await client.apply_job("report", owner="somebody", runbook_url="https://example.org/report")
            user_agents = UserAgents(program(tmp_path), tmp_path, Access())
            agents = Agents(
                {"n1": cluster.address("n1")}, QUIET, tmp_path / "more", started_us=0, user_agents=user_agents
            )
            with pytest.raises(AgentsError, match="already has a job named report"):
                await agents.__aenter__()
            assert (await client.get_job("report")).owner == "somebody"
    writer.close()


async def test_failed_user_check_command_is_reported_as_finding(tmp_path: Path) -> None:
    checked = replace(program(tmp_path), check="python -c 'raise SystemExit(\"too dear\")'")
    assert await UserAgents(checked, tmp_path, Access()).check() == (False, "too dear")
    header = Header(scenario="test", started_wall_ms=0, started_us=0, nodes=("n1",), failed_check="too dear")
    assert [finding.text for finding in check_history(join([header])).findings] == ["too dear"]
