"""Runs on a real sidecar whose store is full of keys."""

import contextlib
import itertools

import pytest
import tenure
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

from tests.client.durable.own_sidecar import running
from tests.client.durable.support import OPTIONS, Sync, serving
from tests.client.sidecar_helpers import working
from tests.end_to_end.operating import command
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

CUSTOMERS = ["ann", "bob", "cy", "eve"]


async def fill_with_keys(client):
    """Return the keys that were stored before one was rejected."""
    store = client.idempotent(key=lambda key: key)(lambda key: key)
    keys = []
    with pytest.raises(tenure.LimitReached):
        for number in itertools.count():
            keys.append(await store(f"key-{number}"))
    return keys


def small_node(folder):
    return sidecars.one(folder, limits_records_max=8)


@contextlib.asynccontextmanager
async def accepted(node):
    """Yield a job whose one trigger was accepted before keys filled the store, and a function that removes those."""
    async with running(node) as address, serving(address, "mail") as job:
        await job.client.apply_job("mail", **OPTIONS, attempts_max=1)
        await job.client.trigger_job("mail")
        keys = await fill_with_keys(job.client)
        with pytest.raises(tenure.LimitReached):
            await job.client.trigger_job("mail")

        async def forget_keys():
            for key in keys:
                request = dedup_pb2.ResolveRecordRequest(tenant="default", key=key, attempt=1, actor="a", reason="b")
                request.resolution = dedup_pb2.RESOLUTION_FORGET
                await dedup_pb2_grpc.DedupServiceStub(job.channel).ResolveRecord(request, timeout=10)

        yield job, forget_keys


async def waits(job, attempt):
    async def is_waiting():
        found = await job.occurrence()
        assert not found.ended_wall_ms, (found.reason, found.error)
        return found.reason.startswith("no_space") and found.attempt == attempt

    await eventually(is_waiting, 60, "the occurrence waits for space")


async def test_four_emails_wait_for_keys_to_leave(folder, style, mail):
    send = style.effect(mail.send)

    async def handler(run):
        for to in CUSTOMERS:
            with contextlib.suppress(Exception):
                await send(to)

    node = small_node(folder)
    async with accepted(node) as (job, forget_keys):
        job.client.job("mail")(style.handler(handler))
        async with working(job.client):
            await waits(job, attempt=2)
            assert mail.received == ["ann", "bob"]  # One email has used the reserve, and one the overdraft.
            assert "it lacks space" in await command("explain", "mail", address=node.address)
            assert "it lacks space" in await command("status", "--all", "-o", "wide", address=node.address, status=1)
            await forget_keys()
            await job.reaches("SUCCEEDED")
    assert mail.received == CUSTOMERS


@pytest.mark.parametrize("handling", ["raises", "catches", "wraps", "catches in a step"])
async def test_idempotent_function_waits(folder, style, mail, handling):
    async def send():
        try:
            await once("ann")
        except tenure.LimitReached as error:
            if handling == "raises":
                raise
            if handling == "wraps":
                raise RuntimeError("no email") from error

    async def handler(run):
        await (style.step(send, varies="node") if handling == "catches in a step" else send)()

    async def once(to):
        if isinstance(style, Sync):
            with tenure.connect_sync(node.address) as client:
                return client.idempotent(key=lambda to: to)(mail.send)(to)
        return await job.client.idempotent(key=lambda to: to)(mail.send)(to)

    node = small_node(folder)
    async with accepted(node) as (job, forget_keys):
        job.client.job("mail")(style.handler(handler))
        async with working(job.client):
            await waits(job, attempt=1)
            assert mail.received == []
            await forget_keys()
            await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]
