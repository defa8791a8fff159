"""The benchmark suite: its clients, its arithmetic, and what it says when something cannot be measured."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from bench import __main__ as suite
from bench import load, report, targets
from bench.clients import Client
from bench.clusters import Redis
from bench.etcd_api import M, put_if_absent
from bench.figures import Machine, Results, format_markdown, format_plain, table
from bench.load import LOAD_STARTED, WORKS, Load, Measured
from bench.schedulers import NotMeasured
from bench.workloads import APART, FOLLOWER, LEADER, QUICK, Context, require_resources
from scripts import releases
from sidecar.dev.state_dir import StateDir
from tests.support.waiting import eventually

MACHINE = Machine(
    processor="one",
    cores=2,
    memory_gb=4,
    system="Linux",
    python="3.11",
    fdatasync_ms=0.1,
    versions={},
    day="2026-01-01",
)


MEASURED = Measured(1, 1.0, 1.0, 1.0, 1.0, 1.0, 0, "", 0.1)


def lock(results: Results, product: str, clients: int, *rates: float) -> None:
    for rate in rates:
        results.add("locks", LEADER, product, {"done_per_s": rate, "p50_ms": 1_000 * clients / rate}, clients)


def test_etcd_messages_use_its_field_numbers() -> None:
    assert M["Put"](key=b"k", value=b"v").SerializeToString() == b"\x0a\x01k\x12\x01v"
    assert M["Status"].FromString(b"\x0a\x02\x10\x07\x20\x09").header.member_id == 7
    compared = b"\x10\x01\x1a\x01k"
    put = b"\x0a\x01k\x12\x01v"
    assert put_if_absent(b"k", b"v").SerializeToString() == b"\x0a\x05" + compared + b"\x12\x08\x12\x06" + put


def test_table_shows_medians_ranges_and_ratios() -> None:
    results = Results(machine=MACHINE)
    lock(results, "etcd", 64, 90, 100, 110)
    lock(results, "Tenure, stream", 64, 400, 500, 300)
    heading, etcd, ours = table(results.figures)
    assert heading == ["case", "clients", "product", "done/s", "p50 ms", "range", "/ etcd"]
    assert etcd == [LEADER, "64", "etcd", "100", "640.00", "90 to 110", "1.00"]
    assert ours == [LEADER, "64", "Tenure, stream", "400", "160.00", "300 to 500", "4.00"]
    assert len(list(format_plain(table(results.figures)))) == len(list(format_markdown(table(results.figures)))) - 1


def test_performance_target_gets_no_verdict_until_measured() -> None:
    results = Results(machine=MACHINE)
    assert {(aim.found, aim.verdict) for aim in targets.check_targets(results)} == {("not measured", "")}
    results.add("locks", APART, "etcd", {"done_per_s": 1_000}, 64)
    results.add("locks", APART, "Tenure, stream", {"done_per_s": 999}, 64)
    locks, *others = targets.check_targets(results)
    assert (locks.found, locks.verdict) == ("1.00 times", "MISSED")
    assert {aim.found for aim in others} == {"not measured"}


@pytest.mark.parametrize(
    ("missing", "never_over", "expected"),
    [
        (0, 0, ("0 failed, worst 21 ms", "met")),
        (1, 0, ("only 3 rounds", "")),
        (1, 1, ("0 failed, worst never over", "MISSED")),
    ],
)
def test_target_is_met_only_if_all_rounds_finished(missing: int, never_over: int, expected: tuple[str, str]) -> None:
    results = Results(machine=MACHINE)
    times = {"p50_ms": 20, "worst_ms": 21, "failed_twice": 0}
    counts = {"rounds": 3, "rounds_missing": missing, "never_over": never_over}
    results.add("failover", "leader: SIGTERM", "Tenure", times | counts)
    assert expected in {(aim.found, aim.verdict) for aim in targets.check_targets(results)}


def test_a_report_has_descriptions_tables_and_notes(tmp_path: Path) -> None:
    results = Results(machine=MACHINE, notes=["Redis was skipped: not installed"])
    for clients in (1, 64):
        lock(results, "etcd", clients, 100 * clients)
        lock(results, "Tenure, stream", clients, 200 * clients)
    page = report.write(results, {"locks": "What a lock costs."}, tmp_path)
    text = page.read_text()
    assert "| at the leader | 64 | Tenure, stream | 12,800 | 5.00 | 2.00 |" in text
    assert "What a lock costs." in text and "* Redis was skipped: not installed" in text
    assert len(json.loads((tmp_path / "results.json").read_text())["figures"]) == 4


class Slow(Client):
    """Each thing takes it as long as it is told, and every third one fails."""

    def __init__(self, seconds: float) -> None:
        super().__init__("slow", b"")
        self._seconds = seconds
        self._started = 0

    async def write(self) -> None:
        self._started += 1
        await asyncio.sleep(self._seconds)
        if self._started % 3 == 0:
            raise TimeoutError("too slow")


Slow.__abstractmethods__ = frozenset()


@pytest.mark.gate
async def test_latency_at_fixed_rate_counts_from_due_time() -> None:
    client: Any = Slow
    slow: Client = client(0.02)
    measured = await Load(WORKS["write"], [slow], 0.3, rate=200).run()
    assert measured.failed and measured.problem == "TimeoutError: too slow"
    assert measured.worst_ms > 10 * 20, "one after the other, each waited for all before it"


async def test_clients_connect_to_leader_by_default() -> None:
    asked: list[str] = []

    class Led:
        names = ("n1", "n2", "n3")
        label = ""

        async def wait_until_healthy(self) -> str:
            return "n2"

        async def run_load(self, kind: str, nodes: list[str], *_: str) -> Measured:
            asked.extend(nodes)
            return MEASURED

    cluster: Any = Led()
    context = Context(QUICK, ("etcd",), Results(machine=MACHINE))
    await context.measure("", cluster, "etcd", "write", 1)
    await context.measure("", cluster, "etcd", "write", 1, at=FOLLOWER)
    assert asked == ["n2", "n1"]
    await context.measure("70 %", cluster, "etcd", "lock", 1, "--rate", "5")
    first = [next(iter(figure.rounds)) for figure in context.results.figures]
    assert first == ["done_per_s", "p50_ms"], "of a rate that was asked for nobody learns anything"


@pytest.mark.process
async def test_other_checkout_can_be_benchmarked_and_reports_cpu_time():
    old = releases.get(releases.LATEST)
    context = Context(QUICK, (), Results(machine=MACHINE), [old.folder])
    async with context.clusters(members=1) as (cluster,), grpc.aio.insecure_channel(cluster.addresses["n1"]) as channel:
        status = await cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus(
            cluster_pb2.GetStatusRequest(), timeout=30
        )
        assert status.version == old.version
        assert await context.measure("one", cluster, "tenure-stream", "lock", 8), context.results.notes
    (figure,) = context.results.figures
    assert figure.product == f"Tenure, stream ({old.folder.name})"
    assert (
        figure.median("cpu_µs") == figure.median("client_µs") + figure.median("leader_µs") > figure.median("client_µs")
    )


def test_directory_that_is_not_a_checkout_is_rejected(capsys, tmp_path):
    with pytest.raises(SystemExit):
        suite.main(["--beside", str(tmp_path)])
    assert "is not a checkout of Tenure" in capsys.readouterr().err


def test_insufficient_machine_resources_are_reported() -> None:
    with pytest.raises(NotMeasured, match=r"open files are needed, .* allowed: raise `ulimit -n`"):
        require_resources(files=1 << 40)
    with pytest.raises(NotMeasured, match="MB of memory are needed"):
        require_resources(memory_mb=1 << 40)


def test_unknown_workload_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        suite.main(["speed"])
    assert "unknown workload speed: choose from idle, locks" in capsys.readouterr().err


@pytest.mark.slow
def test_missing_product_is_skipped_and_others_are_measured(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(suite, "require_disk", lambda _: None)  # a developer's may be in memory
    assert suite.main(["idle", "--quick", "--products", "tenure,etcd", "--report", str(tmp_path / "report")]) == 0
    output = capsys.readouterr().out
    assert "etcd was skipped: etcd is not installed: apt-get install etcd-server" in output
    assert "idle, leader    Tenure" in output


@pytest.mark.gate
async def test_workload_error_is_noted_and_other_workloads_continue(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def broken(_: Context) -> None:
        raise KeyError("n4")

    async def fine(context: Context) -> None:
        lock(context.results, "etcd", 1, 100)
        raise asyncio.CancelledError  # as by Ctrl-C

    monkeypatch.setattr(suite, "WORKLOADS", {"idle": broken, "locks": fine})
    context = Context(QUICK, (), Results(machine=MACHINE))
    with pytest.raises(asyncio.CancelledError):
        await suite._measure(["idle", "locks"], context, tmp_path)
    written = json.loads((tmp_path / "results.json").read_text())
    assert "idle: the rest of the workload was skipped: KeyError: 'n4'" in written["notes"] and context.failed
    assert "idle: nothing was measured" in written["notes"]
    assert "locks: stopped by a signal: the results are incomplete" in written["notes"]
    assert [figure["workload"] for figure in written["figures"]] == ["locks"]


@pytest.mark.process
async def test_round_with_dead_node_is_discarded(tmp_path: Path) -> None:
    folder = StateDir(tmp_path / "data")
    folder.open(keep=False)
    cluster = Redis(folder)
    await cluster.start()
    context = Context(QUICK, ("redis",), Results(machine=MACHINE))
    assert await context.measure("write", cluster, "redis", "write", 1)
    one = asyncio.create_task(context.measure("write", cluster, "redis", "write", 2))
    await eventually(
        lambda: sum(LOAD_STARTED in log.read_text() for log in folder.log("").parent.glob("client-*")) == 2
    )
    await cluster.nodes["n1"].kill()
    assert await one is None
    assert [figure.clients for figure in context.results.figures] == [1]
    assert "was killed by signal 9" in context.results.notes[0] and not cluster.is_healthy
    folder.close(keep=False)


async def test_failed_session_renewal_stops_the_load_process(monkeypatch: pytest.MonkeyPatch) -> None:
    class Lost(Slow):
        async def renew(self) -> None:
            raise TimeoutError("no leader")

    @contextlib.asynccontextmanager
    async def open_clients(*_: object, **__: object) -> AsyncIterator[list[Client]]:
        client: Any = Lost
        yield [client(0.0)]

    monkeypatch.setattr(load, "open_clients", open_clients)
    options = argparse.Namespace(kind="tenure", addresses=[""], clients=1, period_ms=10)
    with pytest.raises(TimeoutError, match="no leader"):
        await load.hold_sessions(options)
