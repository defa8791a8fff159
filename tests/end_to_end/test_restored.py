"""Real nodes that lose their disks, and that run ``tenure backup restore --if-empty`` before each start."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from sidecar.cli.app import run
from tests.cli.cluster.test_backup import KEPT
from tests.end_to_end.operating import DEADLINE_S, command, connect, new_token
from tests.end_to_end.test_members import Site, site  # noqa: F401
from tests.support.sidecars import TEST_TIMING, Process, all_ready, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Process]]:
    made = list(three(tmp_path, bootstrap="false").values())
    yield made
    for node in made:
        node.kill()


def restore_and_start(node: Process, *arguments: object) -> None:
    settings = {f"TENURE_{name.upper()}": str(value) for name, value in node.settings.items() if value is not None}
    with mock.patch.dict(os.environ, settings):
        assert run(["backup", "restore", "--if-empty", *map(str, arguments)]) == 0
    node.start()


def lose_disk(node: Process) -> None:
    node.kill()
    shutil.rmtree(str(node.settings["data_dir"]))


async def until_reported(node: Process, reason: str) -> None:
    await eventually(lambda: reason in str(node.get("readyz")[1]), DEADLINE_S, f"{node.node} reports {reason!r}")


async def take_token(node: Process) -> int:
    async with connect(node) as client:
        return await new_token(client)


async def test_a_node_that_lost_its_history_waits_for_admission_and_catches_up(nodes: list[Process]) -> None:
    n1, n2, n3 = nodes
    for node in nodes:
        restore_and_start(node, KEPT)
    await all_ready(nodes)
    n3.kill()
    token = await take_token(n1)
    n1.kill()
    lose_disk(n2)
    restore_and_start(n2, KEPT)
    restore_and_start(n3, KEPT)
    await until_reported(n2, "the cluster has moved on")
    assert "STALE" in await command("job", "ls", address=n2.address, status=4)
    assert n2.get("readyz")[0] == n3.get("readyz")[0] == 503
    restore_and_start(n1, KEPT)
    await all_ready(nodes)
    assert await take_token(n2) > token

    # With this timeout, the node does not ask for admission before it is emptied again.
    usual = n3.settings["election_max_ms"]
    n3.settings["election_max_ms"] = 60_000
    lose_disk(n3)
    n3.start()
    await until_reported(n3, "not a voter yet")
    lose_disk(n3)
    n3.settings["election_max_ms"] = usual
    n3.start()
    await n3.ready()


async def test_nodes_with_different_backups_wait_until_the_remedy_is_applied(nodes: list[Process]) -> None:
    n1, n2, n3 = nodes
    restore_and_start(n1, KEPT)
    restore_and_start(n2, KEPT)
    restore_and_start(n3)
    for node in nodes:
        await until_reported(node, "restored from different backups")
    await eventually(lambda: all("move its data directory away" in "".join(node.lines()) for node in nodes))
    assert "restore it with the same file" in await command("status", address=n1.address)
    lose_disk(n3)
    restore_and_start(n3, KEPT)
    await all_ready(nodes)


async def test_a_single_restored_node_rejoins_the_cluster_that_has_grown_from_it(site: Site) -> None:  # noqa: F811
    n1 = site.make("n1")
    restore_and_start(n1, KEPT)
    site.start("n2")
    site.start("n3")
    await n1.ready()
    await site.grow("n2", "n3")
    await all_ready(list(site.nodes.values()))
    lose_disk(n1)
    # The settings of n1 name no other node, so only a call from a member shows that the cluster exists.
    n1.settings |= TEST_TIMING | {"bootstrap_listen_ms": 600_000}
    restore_and_start(n1, KEPT)
    await n1.ready()
    assert await site.voters("n1") == ["n1", "n2", "n3"]


async def test_status_names_emptied_majority(nodes: list[Process]) -> None:
    n1, n2, n3 = nodes
    for node in nodes:
        node.settings["bootstrap"] = "true"
        node.start()
    await all_ready(nodes)
    lose_disk(n2)
    lose_disk(n3)
    await until_reported(n1, "no leader is known")
    n3.settings["bootstrap"] = "false"
    n2.start()
    n3.start()
    for node in nodes:
        await until_reported(node, "the data of n2, n3 is gone")
    assert "'A majority is lost for good'" in await command("status", address=n1.address)
    status = json.loads(await command("status", "--json", address=n2.address))
    assert "the data of n2, n3 is gone" in status["not_ready_reason"]
    assert status["way_back"].startswith("unknown") and not status["way_back_until_wall_ms"]
