"""Faults: what each does to the network, whom it strikes, what is told of it, and that all of it ends."""

from __future__ import annotations

import random
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from chaos.history import Fault, Sample, Writer, read_lines
from chaos.live import faults, namespaces
from chaos.live.cluster import Cluster
from chaos.live.fault_kinds import KINDS, Strike
from chaos.live.faults import Faults, merge_conditions
from chaos.live.observe import Observer
from sidecar.dev.errors import DevError
from sidecar.dev.links import Direction, LinkConditions
from tests.support.waiting import eventually

START_S = 60.0
NODES = ("n1", "n2", "n3", "n4", "n5")


class Nodes:
    """A cluster of which only the names matter."""

    nodes = NODES


class Nobody:
    """No agents."""

    def names(self) -> list[str]:
        return []

    def node_of(self, name: str) -> str:
        raise KeyError(name)

    def holder(self, subject: str = "") -> str:
        return ""

    def holds(self, name: str) -> str:
        raise KeyError(name)

    async def kill(self, name: str) -> None:
        raise KeyError(name)

    async def deploy(self, name: str) -> None:
        raise KeyError(name)

    def block(self, name: str) -> None:
        raise KeyError(name)

    def pause(self, name: str) -> None:
        raise KeyError(name)

    def resume(self, name: str) -> None:
        raise KeyError(name)

    async def kill_jobs(self) -> None:
        raise KeyError

    async def resume_jobs(self) -> None:
        raise KeyError


async def reached(name: str, *targets: str) -> dict[str, str]:
    """Whom each of five nodes still hears under a fault, by the last letters of their names."""
    held: set[Direction] = set()

    async def shape(conditions: Mapping[Direction, LinkConditions]) -> None:
        held.update(pair for pair, condition in conditions.items() if condition.held)

    strike = Strike(targets, cast(Cluster, Nodes()), Nobody(), random.Random(1), shape)
    async with KINDS[name].strike(strike, **KINDS[name].options):
        return {node: "".join(other[1] for other in NODES if (other, node) not in held) for node in NODES}


async def test_partitions_block_the_expected_links() -> None:
    assert await reached("isolate", "n1", "n2") == {"n1": "12", "n2": "12", "n3": "345", "n4": "345", "n5": "345"}
    assert await reached("one-way", "n1") == {"n1": "12345", "n2": "2345", "n3": "2345", "n4": "2345", "n5": "2345"}
    assert await reached("deaf", "n1") == {"n1": "1", "n2": "12345", "n3": "12345", "n4": "12345", "n5": "12345"}
    bridge = await reached("bridge", "n1")
    assert sorted(map(len, bridge.values())) == [3, 3, 3, 3, 5]
    assert len(set(bridge.values())) == 3
    ring = await reached("ring", *NODES)
    assert {len(heard) for heard in ring.values()} == {3}
    assert len(set(ring.values())) == 5


def test_overlapping_faults_apply_the_worst_condition() -> None:
    pair = ("n1", "n2")
    late = LinkConditions(latency_ms=20)
    slow = LinkConditions(latency_ms=5, kbytes_per_s=9)
    assert merge_conditions([{pair: late}, {pair: slow}]) == {pair: LinkConditions(latency_ms=20, kbytes_per_s=9)}
    assert merge_conditions([{pair: slow}, {pair: LinkConditions(held=True)}])[pair].held


def test_unavailable_fault_reports_cause_and_remedy() -> None:
    with pytest.raises(DevError, match="unknown fault isolat; did you mean isolate"):
        faults.missing("isolat", "proxies")
    assert "use --network proxies" in faults.missing("latency", "namespaces")
    assert faults.missing("latency", "proxies") == ""
    assert "it needs no-such-program" in namespaces.missing("no-such-program")
    with pytest.raises(DevError, match="latency has no option delay: its options are latency_ms, jitter_ms"):
        faults.resolve_options("latency", {"delay": 1})
    with pytest.raises(DevError, match="a whole number"):
        faults.resolve_options("latency", {"latency_ms": "much"})


async def struck(root: Path, network: str, strikes: list[tuple[str, str]]) -> list[Fault]:
    """Each fault after the other on a real cluster that must look as the fault says, and come back."""
    writer = Writer(root / "history.jsonl")
    names = [name for name, _ in strikes]
    async with Cluster(root / "state", writer, network=network, equipment=faults.equipment(names)) as cluster:
        observer = Observer({node: cluster.address(node) for node in cluster.nodes}, writer, pid=cluster.pid)
        observer.start()
        hand = Faults(cluster, observer, Nobody(), writer)
        await cluster.until_ready(START_S)
        for name, target in strikes:
            fault = await hand.strike(name, target, lasting_s=600)
            if fault.hit_leader and fault.target in cluster.nodes:
                others = [node for node in cluster.nodes if node != fault.target]
                await eventually(partial(is_one_of, observer, others), START_S, fault.about)
            await hand.heal()
            await eventually(lambda: whole(observer.latest, observer.leader), START_S, f"whole after: {fault.about}")
        await observer.stop()
    writer.close()
    return [line for line in read_lines(root / "history.jsonl") if isinstance(line, Fault) and line.until_us]


def is_one_of(observer: Observer, nodes: list[str]) -> bool:
    return observer.leader in nodes


def whole(latest: Mapping[str, Sample], leader: str) -> bool:
    return all(each.ready and each.leader == leader for each in latest.values())


@pytest.mark.process
async def test_cluster_recovers_from_process_faults(tmp_path: Path) -> None:
    seen = await struck(tmp_path, "proxies", [("pause", "leader"), ("power-cut", "all"), ("lost-disk", "n2")])
    assert [(fault.kind, fault.target, fault.hit_leader) for fault in seen][1] == ("power-cut", "n1,n2,n3", True)
    assert seen[0].about.startswith(f"{seen[0].target} (leader) paused (SIGSTOP)")


@pytest.mark.process
async def test_privileged_faults_work_or_report_requirements(tmp_path: Path) -> None:
    """Where it may, this cuts real cables, fills a real disk and turns a real clock."""
    strikes = [("one-way", "leader"), ("disk-full", "leader"), ("clock-step", "leader")]
    problems = [faults.missing(name, "namespaces") for name, _ in strikes]
    assert all("needs" in problem for problem in problems if problem)
    possible = [strike for strike, problem in zip(strikes, problems, strict=True) if not problem]
    assert len(await struck(tmp_path, "namespaces" if possible else "proxies", possible)) == len(possible)
