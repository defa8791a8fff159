"""``tenure job resolve`` gives up failed work."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from tests.cli.shell import Output, Shell
from tests.services.cluster import Cluster, running_cluster
from tests.services.overview.outage import fail_triggers_then_succeed, hold, overview_with
from tests.services.work import machine

pytestmark = pytest.mark.process


async def run(cluster: Cluster, command: str, status: int = 0) -> Output:
    shell = Shell(cluster[0].address, "other")
    return await asyncio.to_thread(
        shell.paste, f"tenure {command} --address {shell.address} --tenant other", status=status
    )


def count_given_up(cluster: Cluster, job: str) -> int:
    return sum(row.is_resolved for row in machine(cluster).occurrences("other", job, None, 100))


async def test_all_gives_up_failures_and_leaves_holds(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        for name in ("orders-a", "orders-b", "mail"):
            await fail_triggers_then_succeed(cluster, name, [b"one", b"two"])
        await hold(cluster, "orders-a", "send")
        command = "job resolve 'orders-*' --all --as failed"
        assert "4 occurrences would be given up" in (await run(cluster, f"{command} --dry-run")).text
        assert "needs confirmation" in (await run(cluster, f"{command} --reason old", status=2)).text
        assert not count_given_up(cluster, "orders-a")
        assert "4 occurrences given up" in (await run(cluster, f"{command} --reason old --yes")).text
        assert "0 occurrences given up" in (await run(cluster, f"{command} --reason old")).text
        assert [count_given_up(cluster, name) for name in ("orders-a", "orders-b", "mail")] == [2, 2, 0]
        assert len(machine(cluster).held("other", 10)) == 1


async def test_one_failure_is_given_up_and_status_suggests_the_rest(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fail_triggers_then_succeed(cluster, "orders", [b"one", b"two"])
        row = machine(cluster).occurrences("other", "orders", None, 100)[-1]
        await run(cluster, f"job resolve orders {row.due_ms} --as failed --attempt 1 --reason refunded")
        assert "refunded" in (await run(cluster, f"explain orders {row.due_ms} -o wide")).text
        await overview_with(cluster, failed=1)
        [rest] = re.findall(r"tenure job resolve .*", (await run(cluster, "status --all -o wide", status=1)).text)
        shell = Shell(cluster[0].address, "default")
        await asyncio.to_thread(shell.paste, rest.replace("--dry-run", "--yes --reason old"))
        await overview_with(cluster)
        for wrong in ("--all --as succeeded", "--as failed", f"{row.due_ms} --as failed", "1 --all --as failed"):
            await run(cluster, f"job resolve orders {wrong} --reason old", status=2)
