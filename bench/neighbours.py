"""Measure how much a tenant at every quota delays another tenant's jobs, watch events and notifications.

Two tenants share one cluster, whose limits are lowered so that they fill within seconds. ``quiet`` has a job that is
due every second and fails. It is measured on the idle cluster, and then while ``noisy`` does all of this at once:

* 30 high-priority jobs are due every second, against a limit of 10 starts per second, and 30 more have no worker;
* their notifications go to 60 webhooks that never respond;
* it tries to take 600 locks per second, which is more than its quota of write requests allows;
* it has filled the limits in ``FILLED``, and its other quotas are set to what it uses.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import itertools
import json
import logging
import math
import os
import re
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import grpc
import grpc.aio
import tenure
from tenure.v1 import (
    access_pb2,
    access_pb2_grpc,
    dedup_pb2,
    dedup_pb2_grpc,
    job_pb2,
    job_pb2_grpc,
    tenant_pb2,
    tenant_pb2_grpc,
)

from bench.clusters import Tenure
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, check_cpu_load, parse_options, run_until_signal
from bench.jobs import until
from bench.schedulers import NotMeasured
from sidecar.core.coordination.record_space import EFFECTS_PART
from sidecar.dev.processes import Process
from sidecar.dev.state_dir import StateDir
from sidecar.services.tenants import QUOTA_KINDS

QUIET = "quiet"
NOISY = "noisy"
IDLE = "idle"
BESIDE = "beside a noisy tenant"
START, EVENT, NOTIFICATION = MEASURES = ("job start", "watch event", "notification")
LIMITS = {
    "starts_per_second": 10,
    "occurrences": 150,
    "jobs": 2_000,
    "sessions": 200,
    "leases": 400,
    "waiters": 50,
    "records": 100,
    "switches": 50,
    "events": 1_000,
}
WATCHES = 50
OBSERVERS = 20
TOKENS = 20
NOTIFICATIONS = 100
SETTINGS = {
    **{f"TENURE_LIMITS_{name.upper()}_MAX": str(most) for name, most in LIMITS.items()},
    "TENURE_WATCHERS_MAX": str(WATCHES),
    "TENURE_TENANTS": f"default,{QUIET},{NOISY}",
}
# The measurement starts when each of these is filled to at least the fraction FULL.
FILLED = {*LIMITS, "holders", "watches", "notifications", "audit_rows"} - {"starts_per_second"}
FULL = 0.9
FULL_OF_KEYS = 1 - 1 / EFFECTS_PART  # The cluster keeps its other records for effects.
FILL_S = 45.0
URGENT = 30
LOCKERS = 16
LOCKS_PER_S = 600
REQUESTS_PER_S = 200
CALL_S = 10.0
# How long to wait for late arrivals after the measurement window ends.
LATE_S = 5.0


def every_second(webhook: str, priority: int = 0, *, piling_up: bool = False, offset_ms: int = 0) -> job_pb2.JobSpec:
    overlap = job_pb2.OVERLAP_POLICY_BUFFER_ALL if piling_up else job_pb2.OVERLAP_POLICY_SKIP
    return job_pb2.JobSpec(
        owner="bench",
        runbook_url="https://example.org/bench",
        schedule=job_pb2.Schedule(interval=job_pb2.IntervalSchedule(every_ms=1_000, anchor_wall_ms=offset_ms)),
        priority=priority,
        overlap_policy=overlap,
        retry=job_pb2.RetryPolicy(attempts_max=1),
        on_failure=webhook,
        on_missed=webhook,
    )


async def apply(channel: grpc.aio.Channel, tenant: str, names: Sequence[str], spec: job_pb2.JobSpec) -> None:
    jobs = [job_pb2.JobDefinition(tenant=tenant, name=name, spec=spec) for name in names]
    request = job_pb2.ApplyJobsRequest(jobs=jobs, actor="bench", request_id=str(uuid.uuid4()))
    await job_pb2_grpc.JobServiceStub(channel).ApplyJobs(request, timeout=CALL_S)


async def list_uses(channel: grpc.aio.Channel, tenant: str = NOISY) -> Sequence[tenant_pb2.Use]:
    """Return a tenant's usage and quotas. Tenant "" means the cluster."""
    stub = tenant_pb2_grpc.TenantServiceStub(channel)
    response: tenant_pb2.ListTenantsResponse = await stub.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=CALL_S)
    return next(each.uses for each in (*response.tenants, response.cluster) if each.tenant == tenant)


def is_full(use: tenant_pb2.Use) -> bool:
    return use.used >= use.most * (FULL_OF_KEYS if use.kind == "records" else FULL)


async def set_quotas(channel: grpc.aio.Channel, quotas: dict[str, int]) -> None:
    request = tenant_pb2.SetTenantSharesRequest(tenant=NOISY, shares=quotas, actor="bench", reason="bench")
    await tenant_pb2_grpc.TenantServiceStub(channel).SetTenantShares(request, timeout=CALL_S)


@contextlib.asynccontextmanager
async def background() -> AsyncIterator[Callable[[Awaitable[object]], None]]:
    """Yield a function that starts a task. The tasks are cancelled when the ``with`` block ends."""
    tasks: list[asyncio.Future[object]] = []
    try:
        yield lambda work: tasks.append(asyncio.ensure_future(work))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class Figure(NamedTuple):
    median_ms: float
    lost: int


class Quiet:
    """The tenant that is measured. A start is late from its due time, the other two from the failure of the run."""

    def __init__(self, offset_ms: int) -> None:
        self.offset_ms = offset_ms  # how long after the noisy tenant's jobs this tenant's job is due
        # Wall times in milliseconds, by measure and due time.
        self._seen: dict[str, dict[int, float]] = {measure: {} for measure in MEASURES}

    def _note(self, measure: str, due_ms: int) -> None:
        self._seen[measure].setdefault(due_ms, time.time() * 1_000)

    async def receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one webhook request. The noisy tenant's requests get no response."""
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            length = re.search(rb"Content-Length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
            assert length is not None
            data = json.loads(await reader.readexactly(int(length[1])))["data"]
            if data["tenant"] == NOISY:
                await reader.read()
                return
            if "due" in data:
                self._note(NOTIFICATION, round(datetime.fromisoformat(data["due"]).timestamp() * 1_000))
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    async def measure(self, address: str, seconds: int) -> dict[str, Figure]:
        """Open a new session and a new watch, and follow ``seconds`` occurrences."""
        async with tenure.connect(address, tenant=QUIET, agent=QUIET) as client, background() as start:

            @client.job("invoice")
            async def invoice(run: tenure.Run) -> None:
                self._note(START, run.due_wall_ms)
                raise RuntimeError("this job fails, so that it has something to notify")

            async def watch() -> None:
                async for event in client.watch(kinds=[tenure.EventKind.OCCURRENCE_ENDED]):
                    self._note(EVENT, event.due_wall_ms)

            start(client.work(slots=2))
            start(watch())
            first = int(time.time()) + 2  # The occurrence before it warms up.
            due = {1_000 * (first + number) + self.offset_ms for number in range(seconds)}
            within_s = first + seconds + LATE_S - time.time()
            await until(lambda: all(due <= seen.keys() for seen in self._seen.values()), within_s)
        started = self._seen[START]
        figures = {}
        for measure, seen in self._seen.items():
            late = [seen[at] - (at if measure == START else started[at]) for at in due & seen.keys() & started.keys()]
            figures[measure] = Figure(statistics.median(late) if late else math.inf, seconds - len(late))
        return figures


async def make_noise(address: str, webhooks: str) -> None:
    """Generate the noisy tenant's load until the process is killed."""
    async with contextlib.AsyncExitStack() as stack:
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(address))
        client = await stack.enter_async_context(tenure.connect(address, tenant=NOISY, agent=NOISY))
        start = await stack.enter_async_context(background())

        @client.job("urgent-*")
        async def urgent(run: tenure.Run) -> None:
            await asyncio.sleep(0.01)

        async def lock(number: int) -> None:
            while True:
                with contextlib.suppress(tenure.TenureError):
                    async with client.lease(f"lock-{number}"):
                        await asyncio.sleep(LOCKERS / LOCKS_PER_S)

        async def open_session() -> None:
            with contextlib.suppress(tenure.TenureError):
                await stack.enter_async_context(tenure.connect(address, tenant=NOISY, agent="crowd"))

        async def open_sessions() -> None:
            while True:
                await open_session()

        await set_quotas(channel, {"notifications": NOTIFICATIONS})
        for name in (f"{kind}-{number}" for kind in ("urgent", "nobody") for number in range(URGENT)):
            await apply(channel, NOISY, [name], every_second(f"{webhooks}/{name}", 100, piling_up=True))
        await fill_tables(channel, client)
        other = await stack.enter_async_context(tenure.connect(address, tenant=NOISY, agent="waiter"))
        # Open most sessions before the load starts. Later, each one waits behind the locks and the watches.
        for _ in range(math.ceil(FULL * LIMITS["sessions"] / LOCKERS)):
            await asyncio.gather(*(open_session() for _ in range(LOCKERS)))
        start(open_sessions())
        for number in range(LIMITS["waiters"]):
            start(other.acquire(f"held-{number}", wait=None))
        for number in range(OBSERVERS):
            start(drain(client.observe(f"held-{number}")))
        for number in range(WATCHES):
            start(drain(client.watch(subject_prefix=f"urgent-{number}")))
        start(client.work(slots=URGENT))
        for number in range(LOCKERS):
            start(lock(number))
        await asyncio.Event().wait()


async def drain(stream: AsyncIterator[object]) -> None:
    async for _ in stream:
        pass


async def fill_tables(channel: grpc.aio.Channel, client: tenure.Client) -> None:
    """Fill the noisy tenant's jobs, audit rows, switches, leases, records and access tokens."""
    names = [f"crowd-{number}" for number in range(LIMITS["jobs"] - 2 * URGENT - 1)]
    manual = job_pb2.Schedule(manual=job_pb2.ManualSchedule())
    for revision in itertools.count():  # Each changed job is one audit row.
        if any(use.kind == "audit_rows" and use.used >= FULL * use.most for use in await list_uses(channel)):
            break
        spec = job_pb2.JobSpec(owner=f"team-{revision}", runbook_url="https://example.org/bench", schedule=manual)
        for first in range(0, len(names), 200):
            await apply(channel, NOISY, names[first : first + 200], spec)
    await asyncio.gather(*(client.set_switch("pause", "bench", job=name) for name in names[: LIMITS["switches"]]))
    for first in range(0, LIMITS["leases"] - LOCKERS, LOCKERS):
        await asyncio.gather(*(client.acquire(f"held-{first + number}") for number in range(LOCKERS)))
    with contextlib.suppress(grpc.RpcError):  # The last ones are rejected.
        for number in range(LIMITS["records"]):
            record = dedup_pb2.BeginRecordRequest(tenant=NOISY, key=f"record-{number}", session_id=client.session_id)
            await dedup_pb2_grpc.DedupServiceStub(channel).BeginRecord(record, timeout=CALL_S)
    for number in range(TOKENS):
        token = access_pb2.CreateTokenRequest(
            tenant=NOISY,
            name=f"token-{number}",
            role=access_pb2.ACCESS_ROLE_VIEWER,
            sha256=os.urandom(32),
            expires_after_ms=3_600_000,
            actor="bench",
            reason="bench",
        )
        await access_pb2_grpc.AccessServiceStub(channel).CreateToken(token, timeout=CALL_S)


class Measurement:
    def __init__(self, requests: int = REQUESTS_PER_S) -> None:
        """``requests`` is the noisy tenant's quota of write requests per second, or 0 for none."""
        self._quotas = {"notifications": NOTIFICATIONS, **({"requests": requests} if requests else {})}
        self.figures: dict[str, dict[str, Figure]] = {}
        self.notes: list[str] = []

    async def run(self, seconds: int, nodes: int = 3, offset_ms: int = 0) -> None:
        quiet = Quiet(offset_ms)
        with tempfile.TemporaryDirectory(prefix="bench-") as place:
            key = Path(place) / "webhook.key"
            key.write_bytes(base64.b64encode(os.urandom(32)))
            folder = StateDir(Path(place) / "cluster")
            folder.open(keep=False)
            async with await asyncio.start_server(quiet.receive, "127.0.0.1", 0) as receiver:
                webhooks = f"http://127.0.0.1:{receiver.sockets[0].getsockname()[1]}"
                settings = {**SETTINGS, "TENURE_HOOKS_ALLOWED": webhooks, "TENURE_HOOKS_KEY": str(key)}
                cluster = Tenure(folder, nodes, settings=settings)
                try:
                    await cluster.start()
                    await cluster.wait_until_healthy()
                    await self._measure(cluster, quiet, webhooks, seconds)
                finally:
                    await cluster.stop()
                    folder.close(keep=False)

    async def _measure(self, cluster: Tenure, quiet: Quiet, webhooks: str, seconds: int) -> None:
        address = cluster.addresses["n1"]
        async with grpc.aio.insecure_channel(address) as channel:
            await apply(channel, QUIET, ["invoice"], every_second(f"{webhooks}/invoice", offset_ms=quiet.offset_ms))
            self.figures[IDLE] = await quiet.measure(address, seconds)
            # Run the noisy tenant in a separate process, as another team's agents would.
            command = [sys.executable, "-m", "bench.neighbours", address, webhooks]
            noisy = Process(NOISY, command, {}, cluster.folder.log(NOISY), lambda _: None)
            await noisy.start()
            try:
                await self._wait_until_full(cluster, noisy, channel)
                self.figures[BESIDE] = await quiet.measure(address, seconds)
                uses = ", ".join(f"{use.kind} {use.used}/{use.most}" for use in await list_uses(channel))
                self.notes.append(f"the noisy tenant at the end: {uses}")
                cluster.require_running(noisy)
            finally:
                await noisy.kill()

    async def _wait_until_full(self, cluster: Tenure, noisy: Process, channel: grpc.aio.Channel) -> None:
        """Wait until the noisy tenant has filled its limits. Then set its other quotas to what it uses."""
        deadline_s = time.monotonic() + FILL_S
        while True:
            cluster.require_running(noisy)
            uses = await list_uses(channel)
            # The quiet tenant's history occupies a part of the cluster's limits.
            full = {use.kind for use in (*uses, *await list_uses(channel, "")) if is_full(use)}
            if not (missing := FILLED - full):
                break
            if time.monotonic() > deadline_s:
                raise NotMeasured(f"the noisy tenant did not fill {', '.join(sorted(missing))} in {FILL_S:.0f} s")
            await asyncio.sleep(0.2)
        others = {use.kind: use.used for use in uses if use.kind in QUOTA_KINDS and use.kind not in FILLED}
        await set_quotas(channel, others | self._quotas)


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark. Return 1 if the quiet tenant lost anything, or if a lateness more than doubled."""
    parser = argparse.ArgumentParser(prog="python -m bench neighbours", description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=at_least(5), default=15, help="duration of each of the two phases [15]")
    about = f"the noisy tenant's quota of write requests per second; 0 for none [{REQUESTS_PER_S}]"
    parser.add_argument("--requests", type=at_least(0), default=REQUESTS_PER_S, help=about)
    about = "how long after the noisy tenant's 60 jobs the quiet tenant's job is due [0]"
    parser.add_argument("--offset-ms", type=int, choices=range(0, 1_000, 100), default=0, help=about)
    options = parse_options(parser, arguments)
    logging.getLogger("tenure").setLevel(logging.CRITICAL)  # The quiet tenant's job fails on purpose.
    measurement = Measurement(options.requests)

    async def measure() -> None:
        measurement.notes += await check_cpu_load()
        await measurement.run(options.seconds, offset_ms=options.offset_ms)

    try:
        if run_until_signal(measure()):
            return EXIT_SIGNALLED
    except NotMeasured as why:
        print(f"not measured: {why}", file=sys.stderr)
        return EXIT_FAILED
    print(f"| median lateness | {IDLE} | {BESIDE} | ratio | lost |\n| --- | --- | --- | --- | --- |")
    status = 0
    for name in MEASURES:
        idle = measurement.figures[IDLE][name]
        beside = measurement.figures[BESIDE][name]
        ratio = beside.median_ms / idle.median_ms
        lost = idle.lost + beside.lost
        print(f"| {name} | {idle.median_ms:.1f} ms | {beside.median_ms:.1f} ms | {ratio:.2f} | {lost} |")
        if lost or ratio > 2:
            status = EXIT_FAILED
    print("", *measurement.notes, sep="\n")
    return status


if __name__ == "__main__":
    asyncio.run(make_noise(*sys.argv[1:]))
