"""Keys in a small store, with a real client and a sidecar whose clocks jump by days."""

import asyncio
import io
from collections import Counter
from contextlib import redirect_stdout
from dataclasses import replace

import pytest
import tenure

from sidecar.cli.app import run
from sidecar.core import commands as c
from sidecar.core.kernel.levels import LEVEL
from sidecar.host.clock import SystemClock
from sidecar.services.diagnoses.shortened_keys import warn_of_shortened_keys
from sidecar.services.overview import operations
from tests.core.job_world import DAY_MS, World
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, machine
from tests.support.waiting import eventually

SMALL = c.Limits(record_bytes_max=400_000)


@pytest.fixture
async def small(tmp_path, monkeypatch):
    ahead_ms = 0
    monotonic_s, wall_ms = SystemClock.monotonic_s, SystemClock.wall_ms
    monkeypatch.setattr(SystemClock, "monotonic_s", staticmethod(lambda: monotonic_s() + ahead_ms / 1_000))
    monkeypatch.setattr(SystemClock, "wall_ms", lambda self: wall_ms(self) + ahead_ms)
    monkeypatch.setattr(operations, "SCAN_INTERVAL_S", 0)
    monkeypatch.setattr(operations, "SCAN_PAUSE_FACTOR", 0)

    async def skip_days(days):
        nonlocal ahead_ms
        until_ms = machine(cluster).stamp.cluster_ms + days * DAY_MS
        ahead_ms += days * DAY_MS
        await eventually(lambda: machine(cluster).stamp.cluster_ms >= until_ms)
        # A restart reloads the state, and resets the load shedding, which takes the jump for a stall.
        await restart(cluster)

    async with running_cluster(tmp_path, limits=SMALL) as cluster:
        await eventually(lambda: machine(cluster).level == LEVEL)
        cluster.skip_days = skip_days
        yield cluster


async def restart(cluster, **settings):
    await cluster[0].stop()
    cluster[0].settings = replace(cluster[0].settings, **settings)
    await cluster[0].start()
    await cluster.ready()


async def tenure_cli(cluster, *words):
    with redirect_stdout(io.StringIO()) as output:
        await asyncio.to_thread(run, [*words, "--address", cluster[0].socket])
    return " ".join(output.getvalue().split())


@pytest.mark.gate
async def test_repeated_ticket_is_answered_once(small):
    received = Counter()

    @tenure.effect
    async def send(what, ticket):
        received[what, ticket] += 1
        return "x" * 1_000

    async def submit(*numbers):
        agent = tenure.Agent("support", address=small[0].socket)

        @agent.job("ticket")
        async def answer(run):
            await send("reply", int(run.payload))
            await send("note", int(run.payload))

        async with agent.lifespan():
            for number in numbers:
                await agent.trigger_job("ticket", payload=str(number).encode(), key=f"ticket-{number}")
                await eventually(lambda: not any(machine(small).count_unfinished("default", "ticket")))

    await apply(small.stubs(), definition("ticket", history_count=2))
    await submit(*range(47))
    assert machine(small).counts()["record_bytes"] > SMALL.record_bytes_max // 4
    assert "instead of 30" not in await tenure_cli(small, "status")
    await small.skip_days(3)

    (last,) = machine(small).occurrences("default", "ticket", None, 1)
    assert not machine(small).effects_of(last)
    story = await tenure_cli(small, "explain", "ticket", "--key", "ticket-46")
    assert "succeeded" in story.lower() and "send" in story and " not " not in story
    await submit(*range(47))
    assert received == {(what, number): 1 for what in ("reply", "note") for number in range(47)}


@pytest.mark.gate
async def test_status_warns_until_the_remedy_has_worked(small):
    async def write(key, size):
        async with tenure.connect(small[0].socket) as client:

            @client.idempotent(key=lambda: key)
            async def work():
                return "x" * size

            await work()

    await write("first", 60_000)
    assert "instead of 30" not in await tenure_cli(small, "status")
    await write("second", 60_000)
    await write("third", 1)
    status = await tenure_cli(small, "status")
    assert "WARNING new keys" in status and "a quarter of limits_record_bytes_max (400000)" in status

    await restart(small, limits_record_bytes_max=600_000)
    await eventually(lambda: machine(small).limits.record_bytes_max == 600_000)
    await write("fourth", 1)
    assert "WARNING 1 key from the last 24 hours will last 1 day" in await tenure_cli(small, "status")
    await small.skip_days(1)
    assert "instead of 30" not in await tenure_cli(small, "status")
    assert machine(small).counts()["records"] == 3


def begin(world, key, **retention):
    world.do(c.BeginRecord(tenant="t", key=key, session=world.session, **retention))
    world.do(c.CompleteRecord(tenant="t", key=key, session=world.session, attempt=1))


def test_only_tenants_with_default_retention_are_warned():
    world = World(c.Limits(records_max=4), level=LEVEL)
    begin(world, "explicit", retention_ms=DAY_MS)
    assert not warn_of_shortened_keys(world.machine, "")
    begin(world, "default", keep_long=True)
    assert "limits_records_max (4)" in warn_of_shortened_keys(world.machine, "t")[0]
    assert not warn_of_shortened_keys(world.machine, "other")


def test_key_that_a_hold_keeps_ends_the_warning():
    world = World(c.Limits(records_max=8), level=LEVEL)
    for key in "ab":
        begin(world, key, retention_ms=1_000)
    world.leave()
    world.trigger(key="held")
    world.wait(DAY_MS - 1_000)
    assert warn_of_shortened_keys(world.machine, "")
    world.wait(1_000)
    assert world.machine.record("t", "held") and not warn_of_shortened_keys(world.machine, "")
