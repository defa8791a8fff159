"""Orders: which ones are understood, what they are turned into, and what is refused."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from sidecar.cli.dev import parse_target
from sidecar.cli.terminal.failures import CliError
from sidecar.dev.cluster import DevCluster, node_of
from sidecar.dev.control import Controller, ControlServer, send
from sidecar.dev.errors import DevError
from sidecar.dev.observer import Observed, Observer


@pytest.fixture
async def given(cluster: DevCluster) -> AsyncIterator[Controller]:
    observer = Observer(cluster, Observed())
    yield Controller(cluster, observer)
    await observer.stop()


@pytest.mark.parametrize(
    ("order", "message"),
    [
        ({"order": "kill", "target": "n9"}, "no node or agent is called n9: there are n1, n2, n3, agent-1"),
        ({"order": "kill", "target": "2"}, "n2 is not running"),
        ({"order": "kill", "target": "leader"}, "there is no Raft leader now"),
        ({"order": "kill", "target": "elected"}, "there is no elected agent now"),
        ({"order": "kill", "target": "holder"}, "there is no holder now"),
        ({"order": "partition", "target": "agent-9", "one_way": False}, "no node is called agent-9"),
        ({"order": "restart", "target": "agent-1"}, "no node is called agent-1"),
        ({"order": "trigger", "target": ""}, "no job is known yet"),
        ({"order": "trigger", "target": "digest"}, "no node answers"),
        ({"order": "pause", "target": "digest"}, "no node answers"),
        ({"order": "kill_job", "target": "digest"}, "no node answers"),
        ({"order": "resume", "target": "digest"}, "no switch is active for digest"),
        ({"order": "drain", "target": None}, "unknown command"),
        ({"order": "dance"}, "unknown command"),
        ({"order": "kill", "target": 7}, "unknown command"),
        (["kill"], "unknown command"),
    ],
)
async def test_invalid_command_is_rejected(given: Controller, order: Any, message: str) -> None:
    with pytest.raises(DevError, match=message):
        await given.execute(order)


async def test_partition_and_heal_commands_change_links(given: Controller, cluster: DevCluster) -> None:
    said = await given.execute({"order": "partition", "target": "agent-2", "one_way": True})
    assert said == {"said": "n2 is partitioned one way: it can receive but not send"}
    assert cluster.mesh.cut_off("n2") == "one-way"
    await given.execute({"order": "partition", "target": "2", "one_way": False})
    assert (await given.execute({"order": "status"}))["status"]["nodes"][1]["cut_off"] == "full"
    await given.execute({"order": "heal"})
    assert cluster.mesh.cut_off("n2") == ""


async def test_control_socket_handles_invalid_requests(given: Controller, tmp_path: Path) -> None:
    path = str(tmp_path / "c.sock")
    control = ControlServer(given, path)
    await control.start()
    try:
        assert (await send(path, {"order": "heal"}))["said"] == "all links are healed"
        with pytest.raises(DevError, match="unknown command"):
            await send(path, {})
    finally:
        await control.stop()
    with pytest.raises(DevError, match="start one with 'tenure dev'"):
        await send(path, {"order": "heal"})


def test_target_names_are_parsed() -> None:
    typed = (["leader"], ["node", "2"], ["node", "n2"], ["agent", "3"], ["agent-3"])
    assert [parse_target(words) for words in typed] == [
        "leader", "n2", "n2", "agent-3", "agent-3",
    ]  # fmt: skip
    with pytest.raises(CliError):
        parse_target(["the", "second", "node"])
    assert [node_of(name) for name in ("agent-1", "agent-2")] == ["n1", "n2"]
