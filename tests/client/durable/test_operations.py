"""Decorated effects beside restores, pauses, full stores and killed agents."""

import contextlib
import os
import re
import shlex
import subprocess
import sys

import pytest
import tenure

from tests.client.durable.own_sidecar import running
from tests.client.durable.support import OPTIONS, fail_first, serving, triggered
from tests.end_to_end.operating import command
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_in_doubt_lookup_is_called_after_restore(folder, style, mail):
    def find(to):
        return "found" if to in mail.received else None

    send = style.effect(mail.send, in_doubt=find)
    plain = style.effect(mail.send, name="plain")

    async def handler(run):
        await send("ann")
        await send("bob")
        await plain("eve")

    (folder / "new").mkdir()
    async with running(sidecars.one(folder)) as address:
        async with tenure.connect(address) as client:
            await client.apply_job("mail", **OPTIONS)
            await client.trigger_job("mail")
        await command("backup", "save", folder / "backup", address=address)
        async with serving(address, "mail", style.handler(handler)) as job:
            await job.reaches("SUCCEEDED")
    restored = sidecars.one(folder / "new", cluster_id="c2", bootstrap="false")
    await command("backup", "restore", folder / "backup", **restored.settings)
    async with running(restored) as address, serving(address, "mail", style.handler(handler)) as job:
        await command("job", "retry", "mail", "--state", "held", "--reason", "restored", "--yes", address=address)
        await command("resume", "--fleet", "--reason", "restored", "--yes", address=address)
        assert (await job.settle(happened=True)).name == "plain"
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "eve"]


async def test_new_occurrence_repeats_effect_lost_in_restore(folder, style, mail):
    send = style.effect(mail.send, key="to", scope="job")
    customers = ["ann"]

    async def handler(run):
        for to in customers:
            await send(to)

    async def run_once(address):
        async with serving(address, "mail", style.handler(handler)) as job:
            await job.client.apply_job("mail", **OPTIONS)
            await job.client.trigger_job("mail")
            await job.reaches("SUCCEEDED")

    (folder / "new").mkdir()
    async with running(sidecars.one(folder)) as address:
        await run_once(address)
        await command("backup", "save", folder / "backup", address=address)
        customers.append("bob")
        await run_once(address)
    assert mail.received == ["ann", "bob"]
    restored = sidecars.one(folder / "new", cluster_id="c2", bootstrap="false")
    await command("backup", "restore", folder / "backup", **restored.settings)
    async with running(restored) as address:
        await command("resume", "--fleet", "--reason", "restored", "--yes", address=address)
        await run_once(address)
    assert mail.received == ["ann", "bob", "bob"]


async def test_resolved_occurrence_waits_for_pause_to_end(address, start, style, mail):
    send = style.effect(lambda to, text: mail.send(to))

    async def handler(run):
        await send("ann", min(run.attempt, 2))
        fail_first(run)
        await send("bob", 2)

    async with start(handler) as job:
        await job.doubt()
        switch = await job.client.set_switch("pause", "a deploy", job=job.name)
        await job.settle(happened=True)
        assert "paused" in await command("explain", job.name, address=address) and mail.received == ["ann"]
        await job.client.clear_switch(switch.switch_id, "deployed")
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


async def test_held_occurrence_continues_after_code_rollback(address, start, style, mail):
    send = style.effect(lambda to, text: mail.send(to))

    async def handler(run):
        for to in ("ann", "bob"):
            await send(to, "Hi" if run.attempt == 2 else "Hello")
            fail_first(run)

    async with start(handler) as job:
        key = (await job.doubt()).key
        await command("dedup", "resolve", key, "--attempt", 1, "--as", "forget", "--reason", "back", address=address)
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == ["ann", "bob"]


async def test_full_record_store_fails_run_even_if_caught(folder, style, mail):
    send = style.effect(mail.send)

    async def handler(run):
        for number in range(20):
            with contextlib.suppress(Exception):
                await send(str(number))

    node = sidecars.one(folder, limits_records_max=10)
    async with running(node) as address, triggered(address, style.handler(handler)) as job:
        held = await job.reaches("UNKNOWN")
        assert (held.held, held.reason, "RECORDS_FULL" in held.error) == (True, "no_space: effects", True)
    assert 0 < len(mail.received) == len(set(mail.received)) <= 10


async def test_a_full_step_store_repeats_no_effect(folder, style, mail):
    plan = style.step(lambda: [os.urandom(4).hex(), "x" * 200_000])
    pay = style.effect(lambda order: mail.send("bank"), key="order")

    async def handler(run):
        await pay((await plan())[0])
        fail_first(run)

    node = sidecars.one(folder, limits_step_bytes_max=100_000)
    async with running(node) as address, triggered(address, style.handler(handler)) as job:
        await job.doubt()
    assert mail.received == ["bank"]


AGENT = """
import os, signal, sys, requests, tenure

agent, release = tenure.Agent("shop"), sys.argv[2]

@tenure.effect
def charge(customer, cents, *currency):
    return requests.post(f"{sys.argv[1]}/{customer}", timeout=30)

@agent.job("bill")
def bill(run):
    for customer in ("ann", "bob"):
        assert charge(customer, 900, *["eur"] * (release == "new")).json()["id"] == f"to {customer}"
        if release == "old":
            os.kill(os.getpid(), signal.SIGKILL)

agent.run()
"""


@pytest.mark.parametrize(("choice", "received"), [("completed", ["ann", "bob"]), ("new-path", ["ann", "ann", "bob"])])
async def test_printed_command_resolves_hold_after_deploy(folder, mail, choice, received):
    @contextlib.contextmanager
    def agent(address, release):
        environment = os.environ | {"TENURE_ADDRESS": address, "NO_PROXY": "*"}
        with subprocess.Popen([sys.executable, "-c", AGENT, mail.url, release], env=environment) as process:
            try:
                yield process
            finally:
                process.kill()

    async with running(sidecars.one(folder)) as address, serving(address, "bill") as job:
        await job.client.apply_job("bill", **OPTIONS)
        await job.client.trigger_job("bill")
        with agent(address, "old") as old:
            await eventually(lambda: old.poll() is not None, 60)
        with agent(address, "new"):
            await job.doubt()
            explained = await command("explain", "bill", address=address)
            assert '"currency": []' in explained and '"currency": ["eur"]' in explained
            printed = re.search(rf"^ *tenure (dedup resolve .* --as {choice} .*)$", explained, re.MULTILINE)
            await command(*shlex.split(printed[1]), address=address)
            await job.reaches("SUCCEEDED")
    assert mail.received == received
