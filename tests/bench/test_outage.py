"""The benchmark of outages: what it makes of its writes, how etcd comes to its links, and that it runs."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from bench import command, outage
from bench.etcd_cluster import ConnectProxy, Etcd
from bench.outage import Round
from bench.schedulers import NotMeasured
from sidecar.dev.links import Mesh
from sidecar.dev.ports import free_ports
from sidecar.dev.state_dir import StateDir

SIGNALLED = """
import asyncio, signal, sys
from bench.command import run_until_signal

async def measure():
    signal.raise_signal(int(sys.argv[1]))
    try:
        await asyncio.Event().wait()
    finally:
        signal.raise_signal(int(sys.argv[1]))
        await asyncio.sleep(0)
        print("cleaned up")

found = run_until_signal(measure())
signal.raise_signal(int(sys.argv[1]))
print("stopped:", found)
"""


def test_outage_ends_at_first_write_started_after_fault() -> None:
    begun_before = (0.9, 1.2)
    assert outage.longest_write_gap(1.0, [begun_before, (1.1, 1.5), (1.4, 1.6)]) == pytest.approx(0.5)


def test_outage_is_longest_write_gap_even_if_early_writes_succeed() -> None:
    assert outage.longest_write_gap(1.0, [(1.0, 1.1), (1.1, 1.2), (1.15, 1.9), (1.3, 1.95)]) == pytest.approx(0.7)


def test_medians_are_compared_with_etcd() -> None:
    ours, others = ([Round("n1", took_s) for took_s in times] for times in ((0.3, 0.1, 0.2), (1.0, 0.8, 0.9)))
    rows = outage.summarize("kill", {"tenure": ours, "etcd": others}, {"tenure": 0, "etcd": 0})
    assert [(row.rounds, row.p50_ms, row.worst_ms, row.ratio) for row in rows] == [
        (3, 200, 300, pytest.approx(2 / 9)),
        (3, 900, 1_000, 1),
    ]


def test_unfinished_outage_counts_as_the_time_limit() -> None:
    rounds = [Round("n1", 0.1), Round("n2", outage.LIMIT_S, failed=2), Round("n1", 0.2)]
    (row,) = outage.summarize("kill", {"tenure": rounds, "etcd": []}, {"tenure": 70})
    assert (row.rounds, row.unfinished, row.worst_ms) == (3, 1, outage.LIMIT_S * 1_000)
    assert (row.load, row.failed, row.ratio) == (70, 2, None)


async def test_a_surviving_node_that_cannot_write_is_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its writes hang until their deadline: they are known to have failed only after the measurement."""
    over = asyncio.Event()

    class Led:
        names = ("n1", "n2", "n3")
        nodes = dict.fromkeys(("n1", "n2", "n3"))

        async def wait_until_healthy(self, under_load: bool) -> str:
            return "n1"

        async def leader(self, _: str) -> str:
            return "n2"

    class Writer:
        def __init__(self, node: str) -> None:
            self._node = node

        async def write(self) -> None:
            if self._node == "n3":
                await over.wait()
                raise grpc.RpcError

    async def writer(_: object, node: str, __: object) -> Writer:
        return Writer(node)

    monkeypatch.setattr(outage, "_writer", writer)
    monkeypatch.setattr(outage, "LIMIT_S", 0.2)
    asyncio.get_running_loop().call_later(0.3 + outage.SETTLE_S * 2, over.set)
    cluster: Any = Led()
    found = await outage.leader_outage(cluster, outage.Fault("none", lambda *_: None))
    assert (found.node, found.took_s) == ("n1", outage.LIMIT_S) and found.failed > 0


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("--faults=kill,flood", "unknown name flood: choose from kill, partition"),
        ("--products=tenure,tenure", "contains a duplicate"),
        ("--products=etcd --faults=stop,holder-kill-0", "stop, holder-kill-0: only for tenure"),
        ("--rounds=0", "0 is not an integer of at least 1"),
    ],
)
def test_bad_options_are_rejected(
    options: str, why: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "require_disk", lambda _: None)
    with pytest.raises(SystemExit, match="2"):
        outage.main(options.split())
    assert why in capsys.readouterr().err


@pytest.mark.process
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_stops_benchmark_gracefully_even_if_repeated(number: signal.Signals) -> None:
    result = subprocess.run(
        [sys.executable, "-c", SIGNALLED, str(int(number))], capture_output=True, text=True, check=True
    )
    assert (result.stdout, result.stderr) == ("cleaned up\nstopped: True\n", "stopping the benchmark's processes\n")


def test_missing_etcd_is_reported_with_install_hint(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NotMeasured, match="apt-get install etcd-server"):
        Etcd(StateDir(tmp_path))


async def test_etcd_peer_traffic_uses_the_link_between_the_nodes() -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"here is b")
        await writer.drain()

    ports = dict(zip("ab", free_ports(2), strict=True))
    mesh = Mesh(ports)
    loop = asyncio.get_running_loop()
    listening = await asyncio.start_server(greet, "127.0.0.1", ports["b"])
    proxy = await loop.create_server(
        partial(ConnectProxy, {"192.0.2.2": mesh.links["a", "b"]}), "127.0.0.1", ports["a"]
    )
    mesh.partition("b")
    reader, writer = await asyncio.open_connection("127.0.0.1", ports["a"])
    try:
        writer.write(b"CONNECT 192.0.2.2:2380 HTTP/1.1\r\nHost: ")
        writer.write(b"192.0.2.2:2380\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 200 OK\r\n\r\n"
        received = asyncio.create_task(reader.read(100))
        mesh.heal()
        assert await received == b"here is b"
    finally:
        writer.close()
        await mesh.stop()
        for server in (listening, proxy):
            server.close()


@pytest.mark.slow
def test_outage_benchmark_runs_one_round_under_load(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "require_disk", lambda _: None)  # a developer's may be in memory
    arguments = ["--products", "tenure", "--faults", "kill", "--loads", "70", "--rounds", "1", "--json"]
    assert outage.main(arguments) == 0
    (row,) = json.loads(capsys.readouterr().out)["rows"]
    assert row["cluster"] == "Tenure" and row["load"] > 0 and row["worst_ms"] > 0
