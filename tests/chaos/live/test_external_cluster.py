"""``chaos live --against``: the load on a cluster that somebody else has started and breaks, and what is seen of it."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from pathlib import Path

import msgspec
import pytest

from chaos.history import Sample, Writer, load
from chaos.live.cluster import Cluster
from chaos.live.observe import infer_faults
from chaos.report.summary import Summary

START_S = 60.0
SCENARIO = "{about: Somebody breaks it., duration: 9s, workload: {rate_per_s: 50, jobs: 0}}"
ROOT = Path(__file__).resolve().parents[3]


class Report(msgspec.Struct):
    runs: list[Summary]


@pytest.mark.process
async def test_externally_killed_node_is_recorded_as_fault(tmp_path: Path) -> None:
    (tmp_path / "mine.yaml").write_text(SCENARIO)
    writer = Writer(tmp_path / "history")
    async with Cluster(tmp_path / "state", writer) as cluster:
        await cluster.until_ready(START_S)
        command = [sys.executable, "-m", "chaos", "live", str(tmp_path / "mine.yaml"), "--report", str(tmp_path)]
        command += ["--state-dir", str(tmp_path / "load")]
        command += ["--agent", f"python {ROOT}/examples/report_agent.py", "--jobs", f"{ROOT}/examples/report.yaml"]
        command += ["--effects", "effects.jsonl"]
        command += ["--against", *(cluster.address(node) for node in cluster.nodes)]
        running = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}
        )
        assert running.stdout is not None
        while b"agent processes are running" not in (line := await running.stdout.readline()):
            assert line, "it ended before it began"
        await cluster.kill("n2")
        said = (await running.stdout.read()).decode()
        assert await running.wait() == 0, said
    writer.close()
    (run,) = msgspec.json.decode((tmp_path / "report.json").read_bytes(), type=Report).runs
    (path,) = (tmp_path / "histories").iterdir()
    history = load(path)
    assert ("n2", "down") in {(fault.target, fault.kind) for fault in history.faults}
    assert len(run.verdict.outages) == len(history.faults)  # on a busy machine, others are late for a second, too
    assert re.search(r"\d faults? (was|were) seen", (tmp_path / "report.html").read_text())
    assert history.effects, "their agents did nothing"


def test_observer_distinguishes_faults_from_elections() -> None:
    def looks(node: str, *spells: tuple[int, bool, str]) -> list[Sample]:
        """From second to second: whether it answers, and as what ("": it does not serve)."""
        return [
            Sample(at_us=second * 1_000_000, node=node, up=up, role=role, ready=bool(role))
            for second, up, role in spells
        ]

    samples = [
        *looks("n1", (0, True, "leader"), (5, False, ""), (6, True, ""), (8, True, "follower")),
        *looks("n2", (0, True, "follower"), (5, True, ""), (6, True, "leader"), (20, True, "leader")),
        *looks("n3", (0, True, "follower"), (10, True, ""), (14, True, "")),
    ]
    found = [
        (fault.target, fault.kind, fault.from_us, fault.until_us, fault.hit_leader) for fault in infer_faults(samples)
    ]
    assert found == [("n1", "down", 5_000_000, 8_000_000, True), ("n3", "cut-off", 10_000_000, None, False)]
