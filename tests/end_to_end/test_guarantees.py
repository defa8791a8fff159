"""The examples of the guarantees and their limits, with real processes and a server that counts what it receives."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import time
from urllib.request import urlopen
from uuid import uuid4

import grpc
import pytest
import tenure
from tenure.v1 import session_pb2, session_pb2_grpc

from sidecar.dev.processes import base_environment
from tests.client.conftest import address as address
from tests.client.conftest import client as client
from tests.client.conftest import folder as folder
from tests.client.conftest import nodes as nodes
from tests.client.election.test_leaders import Replica
from tests.client.sidecar_helpers import options, until_ended, until_served, working
from tests.support.sidecars import ROOT, all_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

WAIT_S = 60
EVERYONE = ["ann", "bob", "eve"]


@tenure.resource
class Shop:
    """The replicas of mailer.py for one job, and their server."""

    def __init__(self, address, client):
        self.address = address
        self.client = client
        self.name = f"parcels-{uuid4().hex[:8]}"
        self.url = ""
        self.replicas = []
        self.paths = []
        self.rejected = ""
        self.delayed = ""
        self.respond = asyncio.Event()

    async def serve(self, reader, writer):
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()[1:]
        status = 403 if path == self.rejected else 200
        self.paths.append(path if status == 200 else f"rejected/{path}")
        if path == self.delayed and self.paths.count(path) == 1:
            await self.respond.wait()
        writer.write(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status)
        writer.close()

    def received(self, kind):
        return [path.partition("/")[2] for path in self.paths if path.startswith(f"{kind}/")]

    async def until(self, path):
        await eventually(lambda: path in self.paths, WAIT_S, path)

    def start(self, form, ttl_ms=15_000, **variant):
        given = {"address": self.address, "url": self.url, "name": self.name, "form": form, "ttl_ms": ttl_ms}
        command = [sys.executable, "-m", "tests.end_to_end.mailer", json.dumps(given | variant)]
        self.replicas.append(subprocess.Popen(command, cwd=ROOT))
        return self.replicas[-1]

    async def run_until(self, path, **job):
        """Trigger the job, and return while its handler waits for the response to ``path``."""
        self.delayed = path
        await self.client.apply_job(self.name, **options(retry_initial=0.1, **job))
        await self.client.trigger_job(self.name)
        await self.until(path)

    async def reaches(self, state):
        return await until_ended(self.client, self.name, state=state)

    async def cli(self, verb, *flags):
        return await self.tenure(verb, self.name, *flags)

    async def tenure(self, *arguments):
        command = [sys.executable, "-m", "sidecar", *arguments, "--reason", "a test"]
        environment = {**base_environment(), "TENURE_ADDRESS": self.address}
        return await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)


@pytest.fixture
async def shop(address, client):
    shop = Shop(address, client)
    async with await asyncio.start_server(shop.serve, "127.0.0.1", 0) as server:
        shop.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield shop
        shop.respond.set()
        for replica in shop.replicas:
            replica.kill()
            replica.wait()


async def test_killed_leader_is_replaced_before_its_ttl(shop):
    leader = shop.start("leader", ttl_ms=5 * WAIT_S * 1_000)
    await eventually(lambda: shop.received("leads"), WAIT_S)
    shop.start("leader")
    leader.kill()
    await eventually(lambda: len(shop.received("leads")) == 2, WAIT_S)
    old, new = map(int, shop.received("leads"))
    assert new > old


@pytest.mark.parametrize("form", ["async", "plain"])
async def test_crash_repeats_plain_code_but_no_email(shop, form):
    first = shop.start(form)
    await shop.run_until("track/bob")
    first.kill()
    shop.start(form)
    await shop.reaches("succeeded")
    assert shop.received("track") == ["ann", "bob", *EVERYONE]
    assert shop.received("email") == EVERYONE


@pytest.mark.parametrize("form", ["async", "plain"])
async def test_crash_inside_an_email_waits_for_review(shop, client, form):
    first = shop.start(form)
    await shop.run_until("email/bob")
    first.kill()
    shop.start(form)
    assert (await shop.reaches("unknown")).held
    assert shop.received("email") == ["ann", "bob"]
    (doubt,) = await client.effects_in_doubt(shop.name)
    await client.settle_effect(doubt, happened=True, reason="checked")
    await shop.reaches("succeeded")
    assert shop.received("email") == EVERYONE


@pytest.mark.parametrize("form", ["async", "plain"])
async def test_run_that_skips_ann_asks_once(shop, client, form):
    first = shop.start(form)
    await shop.run_until("track/bob")
    first.kill()
    shop.start(form, customers=[])
    assert (await shop.reaches("unknown")).held
    (hold,) = await client.effects_in_doubt(shop.name)
    answered = await shop.tenure("dedup", "resolve", hold.key, "--attempt", "1", "--as", "new-path")
    assert answered.returncode == 0, answered
    await shop.reaches("succeeded")
    assert shop.received("email") == ["ann"]


async def test_crashed_at_most_once_run_stays_partial(shop, client):
    first = shop.start("plain")
    await shop.run_until("track/bob", delivery="at_most_once")
    shop.start("plain")
    await until_served(client, shop.name, workers=2)
    first.kill()
    assert (await shop.reaches("unknown")).held
    assert (shop.received("track"), shop.received("email")) == (["ann", "bob"], ["ann"])


async def test_failed_job_stays_partial_until_a_retry(shop, client):
    shop.rejected = "track/bob"
    shop.start("plain")
    await shop.run_until("rejected/track/bob")
    failed = await shop.reaches("failed")
    assert (failed.attempt, shop.received("email")) == (3, ["ann"])
    shop.rejected = ""
    await client.retry_job(shop.name, reason="fixed")
    await shop.reaches("succeeded")
    assert shop.received("email") == EVERYONE


@pytest.mark.parametrize("form", ["blocking", "plain"])
@pytest.mark.parametrize("fault", ["freeze", "timeout"])
async def test_replaced_handler_continues_but_sends_nothing(shop, form, fault):
    """The old attempt resumes before the new one has emailed Bob, so no record of that email can stop it."""
    first = shop.start(form, ttl_ms=4_000 if fault == "freeze" else 15_000)
    limits = {"run_timeout": 5, "interrupt_grace": 0} if fault == "timeout" else {}
    await shop.run_until("track/bob", attempts_max=2, **limits)
    shop.rejected = "track/bob"
    if fault == "freeze":
        first.send_signal(signal.SIGSTOP)
    shop.start(form)
    await shop.until("rejected/track/bob")
    first.send_signal(signal.SIGCONT)
    shop.respond.set()
    await shop.until("ended/1")
    assert "bob" in shop.received("tracked")
    assert shop.received("email") == ["ann"]


@pytest.mark.parametrize("form", ["async", "blocking", "plain"])
async def test_kill_switch_stops_effects_but_no_blocking_call(shop, client, form):
    shop.start(form)
    await shop.run_until("track/bob", interrupt_grace=WAIT_S if form == "async" else 1)
    killed = await shop.cli("kill")
    assert (killed.returncode, shop.received("ended")) == ((0, ["1"]) if form == "async" else (3, [])), killed
    assert ("shop on " in killed.stdout) == (form != "async")
    shop.respond.set()
    await shop.until("ended/1")
    assert shop.received("tracked") == (["ann"] if form == "async" else ["ann", "bob"])
    assert shop.received("email") == ["ann"]
    with pytest.raises(tenure.SwitchedOff):
        await client.trigger_job(shop.name)
    assert (await shop.cli("resume")).returncode == 0
    await client.trigger_job(shop.name)
    await shop.reaches("succeeded")
    assert shop.received("email") == ["ann", *EVERYONE], "a new occurrence has its own effects"
    assert [each.attempt for each in await client.occurrences(shop.name)] == [1, 1]


@pytest.mark.parametrize("form", ["blocking", "plain"])
async def test_killed_handler_sends_nothing_during_its_grace(shop, client, form):
    shop.start(form)
    await shop.run_until("track/bob", interrupt_grace=WAIT_S)
    await client.set_switch("kill", "a test", job=shop.name)
    shop.respond.set()
    await shop.until("ended/1")
    assert shop.received("email") == ["ann"]


@pytest.mark.parametrize(("one_write", "state", "writes"), [(False, "unknown", 1), (True, "failed", 3)])
async def test_unseen_write_repeats_only_with_one_write(shop, client, tmp_path, one_write, state, writes):
    shop.rejected = "email/ann"

    @tenure.effect(one_write=one_write)
    def save_and_send():
        with (tmp_path / "orders").open("a") as orders:
            orders.write("ann\n")
        urlopen(f"{shop.url}/email/ann", b"", timeout=WAIT_S).close()

    client.job(shop.name)(lambda run: save_and_send())
    async with working(client):
        await shop.run_until("rejected/email/ann")
        await shop.reaches(state)
    assert (tmp_path / "orders").read_text() == "ann\n" * writes


async def test_default_ttl_is_15_seconds(address):
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        request = session_pb2.GetSessionRequest(tenant="default", session_id=client.session_id)
        response = await session_pb2_grpc.SessionServiceStub(channel).GetSession(request, timeout=WAIT_S)
    assert response.session.ttl_ms == 15_000


async def test_timeout_is_at_most_seven_days(client):
    week_s = 7 * 24 * 3_600
    await client.apply_job("long", **options(run_timeout=week_s))
    with pytest.raises(tenure.InvalidArgument, match="timeout"):
        await client.apply_job("long", **options(run_timeout=week_s + 1))


async def test_work_stops_without_a_majority_and_returns(nodes):
    raft_leader = nodes[0].get("readyz")[1]["leader"]
    survivor, second, third = sorted(nodes, key=lambda node: node.node != raft_leader)
    replicas = [Replica(form, survivor.address, ttl_ms=4_000) for form in ("async", "plain")]
    running = set()
    third.kill()
    async with tenure.connect(survivor.address, ttl_ms=4_000) as client:

        @client.job("endless", **options(retry_initial=0.1))
        async def endless(run):
            running.add(run.attempt)
            try:
                await asyncio.Event().wait()
            finally:
                running.remove(run.attempt)

        def count_work():
            return len(running), sum(each.leads for each in replicas)

        async with replicas[0].agent.lifespan(), replicas[1].agent.lifespan(), working(client, finish_timeout=0):
            await until_served(client, "endless")
            await client.trigger_job("endless")
            await eventually(lambda: count_work() == (1, 1), WAIT_S)
            second.kill()
            await eventually(lambda: count_work() == (0, 0), WAIT_S)
            with pytest.raises(tenure.Unavailable):
                await client.set_switch("kill", "a test", job="other", timeout=1)
            with pytest.raises(tenure.Unavailable):
                await client.acquire("other", timeout=1)
            assert count_work() == (0, 0)
            third.start()
            await eventually(lambda: count_work() == (1, 1), WAIT_S)


async def test_outage_of_all_sidecars_leaves_no_gap(nodes):
    async with tenure.connect(nodes[0].address) as client:
        await client.apply_job("tick", **options(schedule="every 1s", starting_deadline=1))
        await eventually(lambda: client.occurrences("tick"), WAIT_S)
        first_ms = min(each.due_wall_ms for each in await client.occurrences("tick"))
    for node in nodes:
        node.kill()
    last_ms = (int(time.time()) + 4) * 1_000
    await eventually(lambda: time.time() * 1_000 > last_ms, WAIT_S, "four due times pass")
    for node in nodes:
        node.start()
    await all_ready(nodes)
    async with tenure.connect(nodes[0].address) as client:

        async def each_has_one_outcome():
            ended = [each for each in await client.occurrences("tick", limit=100) if each.ended_wall_ms]
            assert all(each.state in ("missed", "skipped") and each.reason for each in ended)
            dues = sorted(each.due_wall_ms - 1_000 * back for each in ended for back in range(each.count or 1))
            return [due for due in dues if first_ms <= due <= last_ms] == list(range(first_ms, last_ms + 1, 1_000))

        await eventually(each_has_one_outcome, 20, poll_s=0.2)
