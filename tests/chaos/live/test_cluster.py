"""Real sidecars under the hands of the suite: what is done to them happens, is seen, and leaves nothing behind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.history import Process, Sample, Writer, read_lines
from chaos.live.cluster import Cluster
from chaos.live.observe import Observer
from sidecar.dev.errors import DevError
from sidecar.dev.links import LinkConditions
from sidecar.dev.state_dir import StateDir
from tests.support.processes import alive
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process

START_S = 60.0

RUNNER = """
import asyncio, sys
from pathlib import Path
from chaos.history import Writer
from chaos.live.cluster import Cluster

async def main():
    root = Path(sys.argv[1])
    async with Cluster(root / "state", Writer(root / "history")) as cluster:
        print(*(cluster.pid(node) for node in cluster.nodes), flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.gate
async def test_failed_leader_is_replaced_and_rejoins(tmp_path: Path) -> None:
    writer = Writer(tmp_path / "history.jsonl")
    async with Cluster(tmp_path / "state", writer) as cluster:
        observer = Observer({node: cluster.address(node) for node in cluster.nodes}, writer, pid=cluster.pid)
        observer.start()
        await cluster.until_ready(START_S)
        await eventually(lambda: observer.leader)

        first = observer.leader
        others = [node for node in cluster.nodes if node != first]
        cut = [pair for other in others for pair in ((first, other), (other, first))]
        await cluster.network.shape(dict.fromkeys(cut, LinkConditions(held=True)))
        await eventually(lambda: observer.leader in others, START_S)
        await cluster.network.shape({})
        await eventually(lambda: observer.latest[first].leader == observer.leader, START_S)

        second = observer.leader
        await cluster.kill(second)
        cluster.wipe(second)
        await eventually(lambda: observer.leader not in ("", second), START_S)
        assert second not in cluster.running()
        await cluster.start(second)
        await cluster.until_ready(START_S)
        await observer.stop()
    writer.close()
    lines = list(read_lines(tmp_path / "history.jsonl"))
    lives = [line for line in lines if isinstance(line, Process)]
    assert [line.how for line in lives if line.name == second and line.until_us] == ["killed", "stopped"]
    samples = [line for line in lines if isinstance(line, Sample)]
    assert {(line.node, line.role) for line in samples} >= {(first, "leader"), (second, "leader")}
    assert {line.node for line in samples if line.memory_bytes and line.open_files} == set(cluster.nodes)
    assert not (tmp_path / "state").exists()


def test_killed_runner_leaves_no_processes(tmp_path: Path) -> None:
    runner = subprocess.Popen([sys.executable, "-c", RUNNER, str(tmp_path)], stdout=subprocess.PIPE, text=True)
    assert runner.stdout is not None
    with runner.stdout:
        pids = [int(word) for word in runner.stdout.readline().split()]
    folder = StateDir(tmp_path / "state")
    with pytest.raises(DevError, match="already runs"):
        folder.open(keep=False)
    runner.kill()
    runner.wait()
    assert len(pids) == 3
    wait_until(lambda: not any(map(alive, pids)))
    folder.open(keep=False)
    folder.close(keep=False)
