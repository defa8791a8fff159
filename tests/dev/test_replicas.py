"""Replicas of arbitrary commands, and their output."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from unittest import mock

import pytest
from tenure.v1.session_pb2 import AgentInfo, Session

from sidecar.core.kernel.levels import LEVEL
from sidecar.dev import output
from sidecar.dev.cluster import DevCluster
from sidecar.dev.replicas import Replica
from sidecar.dev.state_dir import StateDir
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def run(folder: Path, *command: str) -> list[str]:
    replica = Replica("agent-1", command, "unix:own", "default", folder / "log")
    await replica.start()
    await asyncio.wait_for(replica.until_ended(), 30)
    return replica.output.take()


async def test_replica_inherits_all_but_connection_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("MINE", "TENURE_DISABLE_PATCHES", "TENURE_ADDRESS", "TENURE_TOKEN"):
        monkeypatch.setenv(name, "all")
    script = "pwd; echo $MINE $TENURE_DISABLE_PATCHES $TENURE_ADDRESS $TENURE_TOKEN"
    assert await run(tmp_path, "sh", "-c", script) == [str(tmp_path), "all all unix:own"]


async def test_control_characters_never_reach_the_terminal(tmp_path: Path) -> None:
    lines = await run(tmp_path, "printf", r"\033[2J\033]0;title\007\033[31m  red\r\n\377\000\033c\nunfinished")
    assert lines[::2] == ["  red", "unfinished"]
    assert lines[1].isprintable()


async def test_flood_keeps_its_end_and_bounded_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "LOG_BYTES_MAX", 100_000)
    notice, *lines = await run(tmp_path, "sh", "-c", "seq 200000 | cat")
    assert "too much output" in notice
    assert (len(lines), lines[-1]) == (output.LINES_MAX, "200000")
    assert (tmp_path / "log").stat().st_size <= 100_000 + output.BYTES_MAX


async def test_missing_interpreter_is_reported(tmp_path: Path) -> None:
    script = tmp_path / "agent"
    script.write_text("#!/no/such/interpreter\n")
    script.chmod(0o700)
    assert "its '#!' line" in (await run(tmp_path, str(script)))[0]


@pytest.mark.parametrize("script", ["(echo up; sleep 600) | grep up", "printf up; sleep 600"])
async def test_unflushed_or_unfinished_line_appears(tmp_path: Path, script: str) -> None:
    replica = Replica("agent-1", ["sh", "-c", script], "", "", tmp_path / "log")
    await replica.start()
    try:
        await eventually(lambda: replica.output.take() == ["up"])
    finally:
        await replica.kill()
        replica.output.drain()


@pytest.mark.parametrize("is_kept", [False, True])
async def test_only_new_cluster_waits_for_newest_level(tmp_path: Path, is_kept: bool) -> None:
    folder = StateDir(tmp_path)
    if is_kept:
        folder.data("n1").mkdir()
    cluster = DevCluster(folder, None, lambda text: None, command=["true"])
    node = mock.AsyncMock()
    node.start.side_effect = lambda: folder.data("n1").mkdir(exist_ok=True)
    cluster.nodes, cluster.supervisor = {"n1": node}, mock.Mock()
    await cluster.start()
    await cluster.mesh.stop()
    await cluster.supervisor.start.call_args.args[0]()
    node.until_ready.assert_awaited_once_with(0 if is_kept else LEVEL)


def test_outside_agent_gets_no_replicas_label(cluster: DevCluster) -> None:
    info = AgentInfo(agent="shop", labels={"pid": str(os.getpid())})
    assert cluster.identify(Session(node_id="n2", info=info)) == f"shop (pid {os.getpid()})"
    assert cluster.identify(Session(node_id="n2", info=AgentInfo(agent="shop"))) == "agent-2"


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("OSError: [Errno 98] Address already in use", "port"),
        ("OSError: [Errno 98] Address in use", "port"),
        ("ERROR:    [Errno 48] error while attempting to bind on address ('::1', 80): address already in use", "port"),
        ("Address already in use", "port"),
        ("Error: That port is already in use.", "port"),
        ("Port 8501 is already in use", "port"),
        ("  code: 'EADDRINUSE',", "port"),
        ("listen tcp :8080: bind: address already in use", "port"),
        ("(Pdb) ", "breakpoint"),
        ("rejected: email address already in use", None),
        ("this report is already in use", None),
        ("Port 5173 is in use, trying another one...", None),
    ],
)
def test_output_gets_its_hint_once(tmp_path, line, hint):
    replica = Replica("agent-2", ["true"], "", "", tmp_path / "log")
    assert [hint in each and "--replicas 1" in each for each in replica.take_hints([line])] == [True] * bool(hint)
    assert replica.take_hints([line]) == []
