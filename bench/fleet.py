"""Measure three voters that serve a fleet of relays (non-voting sidecars).

Each real relay is a process with one agent that uses the Python client. Two more processes simulate the other relays
and their agents over real TLS connections. All agents serve jobs and have a TTL of 15 s. The start rate limit is raised
to 10,000 per second.

The benchmark measures relay startup, the idle fleet, a burst of due jobs, and another burst during a leader restart.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import grpc
import psutil
import tenure

from bench import tenure_jobs
from bench.clusters import NO_DASHBOARD, Tenure
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, check_cpu_load, parse_options, run_until_signal
from bench.figures import percentile
from bench.fleet_simulator import CONFIRMED, LOST, SERVING, STARTED, TTL_MS, note
from bench.schedulers import NotMeasured
from scripts.relays import RelayProcess, relay_environment, voter_environment
from sidecar.dev.errors import DevError
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir

SIMULATORS = 2
WITHIN_S = 180.0
POLL_S = 0.5
STOP_S = 30.0
VOTER = {
    "TENURE_LIMITS_STARTS_PER_SECOND_MAX": "10000",
    "TENURE_DRAIN_TIMEOUT_MS": "25000",
    "TENURE_PAGE_LISTEN": "",
}


class Fleet:
    def __init__(self, folder: StateDir, options: argparse.Namespace, cleanup: contextlib.AsyncExitStack) -> None:
        self._folder = folder
        self._options = options
        self._cleanup = cleanup
        self._cluster = cluster = Tenure(folder)
        listen = {node: f"127.0.0.1:{free_ports(1)[0]}" for node in cluster.names}
        settings = {
            node: NO_DASHBOARD | VOTER | voter_environment(folder, node, address) for node, address in listen.items()
        }
        cluster.nodes = {
            node: Sidecar(node, "bench", cluster.peers(node), folder, lambda _: None, settings[node]) for node in listen
        }
        self._joining = relay_environment(folder, "bench", listen.values())
        self._relays = [RelayProcess(f"r{number}", folder, self._joining) for number in range(options.real)]
        self._simulators: list[Process] = []
        self._file = folder.log("notes")
        self._notes = cleanup.enter_context(self._file.open("a", buffering=1))

    async def measure(self) -> None:
        for voter in self._cluster.nodes.values():
            await self._start(voter)
        await self._cluster.wait_until_healthy()
        # Define a job that never becomes due. Otherwise the agents would log a warning that no job exists.
        await self._define({"far": tenure_jobs.FAR_MS})
        await self._start_real()
        await self._start_simulated()
        await self._measure_idle()
        await self._until_due("calm")
        await self._lateness("calm")
        await self._restart()

    async def _start(self, process: Process) -> None:
        self._cleanup.push_async_callback(process.kill)
        await process.start()

    async def _start_real(self) -> None:
        took_s = []
        used_s = []
        for relay in self._relays:
            began_s = time.monotonic()
            await self._start(relay)
            await relay.voter()
            took_s.append(time.monotonic() - began_s)
            used_s.append(_read_cpu_s(relay))
            connecting = tenure.connect(relay.address, ttl_ms=TTL_MS, connect_timeout=WITHIN_S)
            client = await self._cleanup.enter_async_context(connecting)
            client.job("*")(self._work)
            self._cleanup.callback(asyncio.create_task(self._serve(client)).cancel)
        took = statistics.median(took_s)
        used = statistics.median(used_s)
        _print_result("a relay starts and connects", f"{took:.2f} s, with {used:.2f} s of CPU time (medians)")

    async def _serve(self, client: tenure.Client) -> None:
        session = client.session_id
        (await client.acquire(session)).on_lost(lambda _: note(self._notes, LOST, session))
        await client.work(slots=1)

    async def _work(self, run: tenure.Run) -> None:
        note(self._notes, STARTED, run.job, time.time() * 1000 - run.due_wall_ms)

    async def _start_simulated(self) -> None:
        options = self._options
        began_s = time.monotonic()
        environment = self._joining | {"TENURE_AGENT_SOCKET": str(self._folder.socket("unused"))}
        for number in range(min(SIMULATORS, options.played)):
            words = (self._file, len(range(number, options.played, SIMULATORS)), options.agents, options.keepalive_ms)
            command = [sys.executable, "-m", "bench.fleet_simulator", *map(str, words)]
            name = f"player{number}"
            self._simulators.append(Process(name, command, environment, self._folder.log(name), lambda _: None))
            await self._start(self._simulators[-1])
        agents = options.played * options.agents
        await self._until(lambda: len(self._read_events(SERVING)) >= agents, "the simulated agents serve jobs")
        _print_result(f"{agents:,} simulated agents joined in", f"{time.monotonic() - began_s:.1f} s")

    async def _measure_idle(self) -> None:
        leader = await self._cluster.wait_until_healthy()
        voters = self._cluster.nodes
        before = {each: _read_cpu_s(each) for each in (*voters.values(), *self._relays)}
        began_s = time.monotonic()
        confirmed = len(self._read_events(CONFIRMED))
        await asyncio.sleep(self._options.seconds)
        self._cluster.require_running(*self._relays)
        percent = {each: (_read_cpu_s(each) - was) / (time.monotonic() - began_s) * 100 for each, was in before.items()}
        for process in (*voters.values(), max(self._relays, key=percent.__getitem__)):
            who = "the leader" if process.name == leader else "a follower" if process.name in voters else "a relay"
            megabytes = psutil.Process(process.pid).memory_info().rss / 1e6
            _print_result(f"idle, {who}", f"{megabytes:.0f} MB, {percent[process]:.1f} % of a core")
        _print_result("idle, a keepalive takes", _spread(self._read_events(CONFIRMED)[confirmed:]))

    async def _define(self, due_ms: dict[str, int]) -> None:
        jobs = tenure_jobs.Tenure(self._folder.root)
        jobs.address = self._cluster.addresses["n1"]
        await jobs.apply({name: tenure_jobs.once(at_ms) for name, at_ms in due_ms.items()})

    async def _until_due(self, prefix: str) -> None:
        due_s = time.time() + self._options.seconds
        await self._define({f"{prefix}-{number}": int(due_s * 1000) for number in range(self._options.jobs)})
        if time.time() > due_s:
            raise NotMeasured("the jobs were due before they were defined: raise --seconds")
        await asyncio.sleep(due_s - time.time())

    async def _lateness(self, prefix: str) -> None:
        jobs = self._options.jobs
        await self._until(lambda: len(dict(self._read_events(STARTED, prefix))) == jobs, "all jobs have started")
        starts = self._read_events(STARTED, prefix)
        _print_result(f"{prefix}, {jobs:,} jobs are late", f"{_spread(starts)}; {len(starts) - jobs} started twice")

    async def _restart(self) -> None:
        leader = self._cluster.nodes[await self._cluster.wait_until_healthy()]
        await self._until_due("restart")
        began_s = time.monotonic()
        confirmed = len(self._read_events(CONFIRMED))
        await (leader.kill() if self._options.kill else leader.stop(STOP_S))
        await leader.start()
        await self._cluster.wait_until_healthy()
        _print_result("restart, the leader is back after", f"{time.monotonic() - began_s:.1f} s")
        await self._lateness("restart")
        since = len(self._read_events(CONFIRMED))
        agents = dict(self._read_events(SERVING)).keys()
        await self._until(
            lambda: agents <= dict(self._read_events(CONFIRMED)[since:] + self._read_events(LOST)).keys(),
            "all agents have reported",
        )
        _print_result("restart, a keepalive takes", _spread(self._read_events(CONFIRMED)[confirmed:]))
        _print_result("sessions lost in the whole run", f"{len(dict(self._read_events(LOST))):,}")

    def _read_events(self, what: str, prefix: str = "") -> list[tuple[str, float]]:
        lines = self._file.read_text().split("\n")[:-1]
        found = (line.split() for line in lines if line.startswith(f"{what} {prefix}"))
        return [(who, float(milliseconds)) for _, who, milliseconds in found]

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        deadline_s = time.monotonic() + WITHIN_S
        while not condition():
            self._cluster.require_running(*self._relays, *self._simulators)
            if time.monotonic() > deadline_s:
                raise NotMeasured(f"timed out after {WITHIN_S:.0f} s waiting until {what}")
            await asyncio.sleep(POLL_S)


def _read_cpu_s(process: Process) -> float:
    return float(sum(psutil.Process(process.pid).cpu_times()[:2]))


def _spread(noted: Iterable[tuple[str, float]]) -> str:
    if not (ordered := sorted(milliseconds for _, milliseconds in noted)):
        return "no samples"
    return f"p50 {percentile(ordered, 0.5):,.0f} ms, p99 {percentile(ordered, 0.99):,.0f} ms, max {ordered[-1]:,.0f} ms"


def _print_result(what: str, figure: str) -> None:
    print(f"{what:<38}{figure}", flush=True)


async def measure(options: argparse.Namespace) -> None:
    for remark in await check_cpu_load():
        print(remark, flush=True)
    async with contextlib.AsyncExitStack() as cleanup:
        folder = StateDir(Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))) / "fleet")
        folder.open(keep=False)
        cleanup.callback(folder.close, keep=False)
        await Fleet(folder, options, cleanup).measure()


def main(arguments: list[str]) -> int:
    """Run ``python -m bench fleet``, printing each result as soon as it is measured."""
    parser = argparse.ArgumentParser(
        prog="python -m bench fleet", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for flag, default, meaning in (
        ("--real", 20, "number of relays that run as real processes"),
        ("--played", 300, "number of simulated relays"),
        ("--agents", 10, "agents per simulated relay"),
        ("--keepalive-ms", 5_000, "keepalive interval of simulated agents; a real Python worker uses 1250"),
        ("--jobs", 1_000, "jobs due at once"),
        ("--seconds", 10, "length of the idle phase, and the delay before jobs are due"),
    ):
        parser.add_argument(flag, type=at_least(1), default=default, metavar="N", help=f"{meaning} [{default}]")
    parser.add_argument("--kill", action="store_true", help="restart the leader with kill -9, not with SIGTERM")
    try:
        return EXIT_SIGNALLED if run_until_signal(measure(parse_options(parser, arguments))) else 0
    except (NotMeasured, DevError, TimeoutError, grpc.RpcError) as why:
        print(f"the benchmark stopped early: {why!r}", file=sys.stderr)
        return EXIT_FAILED
