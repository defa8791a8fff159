"""``idempotent`` and ``once`` in a strict client, and its doubts on a real sidecar."""

import asyncio
import contextlib
import subprocess
import sys
import uuid

import pytest
import requests
import tenure
from tenure._api.effects import current

from tests.client.durable import support
from tests.client.durable.failing_effects import REMEDY, ChatError, chat, post, post_with_retry, request, run
from tests.client.durable.support import asked
from tests.client.failing_servers import Http, serving
from tests.client.sidecar_helpers import working

pytestmark = pytest.mark.process


def decline(server):
    if not request(server).ok:
        raise tenure.NotDone


@contextlib.asynccontextmanager
async def decorated(form, address, function, strict=True, **options):
    """Yield an async function that calls the idempotent ``function``."""
    key = uuid.uuid4().hex
    options["key"] = lambda: key

    async def asynchronous():
        return function()

    if form == "client":
        async with tenure.connect(address, strict=strict) as client:
            yield client.idempotent(**options)(function)
    elif form == "sync client":
        with await asyncio.to_thread(tenure.connect_sync, address, strict=strict) as client:
            yield lambda: asyncio.to_thread(client.idempotent(**options)(function))
    else:
        agent = tenure.Agent("shop", address=address, strict=strict)
        try:
            yield agent.idempotent(**options)(asynchronous)
        finally:
            await agent.close()


CAREFUL = {"strict": False, "on_owner_loss": "unknown", "other_errors": "in_doubt"}
UNKNOWN = tenure.RecordUnknown


@pytest.mark.parametrize("form", ["client", "sync client", "agent"])
@pytest.mark.parametrize(
    ("send", "fault", "options", "then"),
    [
        (post, "reset", {}, UNKNOWN),
        (post, "429", {}, UNKNOWN),
        (request, "403", {}, UNKNOWN),
        (post_with_retry, "reset", {}, UNKNOWN),
        (decline, "429", {}, None),
        (post, "429", {"one_write": True}, None),
        (chat, "403", {"one_write": True}, None),
        (chat, "502", {"one_write": True}, UNKNOWN),
        (post, "reset", {"on_owner_loss": "retry"}, None),
        (post, "429", {"other_errors": "in_doubt"}, UNKNOWN),
        (chat, "403", {"other_errors": "not_done"}, None),
        (post, "reset", {"other_errors": "not_done"}, UNKNOWN),
        (post, "reset", {"classify": lambda _: "not_done"}, None),
        (post, "429", {"classify": lambda _: None}, UNKNOWN),
        (post, "429", {"classify": lambda _: "in_doubt", "one_write": True}, UNKNOWN),
        (chat, "403", {"final_errors": (ChatError,)}, tenure.RecordFailed),
        (post, "reset", {"strict": False}, None),
        (chat, "403", CAREFUL, UNKNOWN),
        (chat, "403", CAREFUL | {"one_write": True}, None),
    ],
)
async def test_idempotent_repeats_only_on_its_authors_word(address, form, send, fault, options, then):
    with serving(Http, fault, "200") as server:
        async with decorated(form, address, lambda: send(server), **options) as call:
            with pytest.raises((requests.RequestException, ChatError, tenure.NotDone, tenure.Indefinite)):
                await call()
            sent = server.requests
            for _ in range(2):
                with pytest.raises(then) if then else contextlib.nullcontext():
                    await call()
    assert server.requests == sent + (then is None)


CRASH = """
import os, sys, tenure
agent = tenure.Agent("shop", address=sys.argv[1], strict=True, ttl_ms=2_000)
agent.idempotent(key=str)(lambda key: os._exit(7))(sys.argv[2])
"""


@pytest.mark.parametrize("strict", [False, True])
def test_crash_leaves_the_key_in_doubt_for_any_client(address, strict):
    key = uuid.uuid4().hex
    assert subprocess.run([sys.executable, "-c", CRASH, address, key], check=False, timeout=60).returncode == 7
    with tenure.connect_sync(address, strict=strict) as client, pytest.raises(tenure.RecordUnknown):
        client.idempotent(key=str, wait=60)(lambda key: None)(key)


async def test_effect_sees_the_write_of_an_idempotent_function(address):
    @tenure.effect(one_write=True)
    async def outer():
        await inner()
        post(server)

    with serving(Http, "200", "429", "200") as server:
        async with decorated("client", address, lambda: post(server)) as inner:
            assert (await run(support.Async(), outer)).state == "held"


@pytest.mark.parametrize("is_decorator", [False, True])
async def test_new_once_call_fails_even_if_caught(style, is_decorator):
    sent = []

    def send():
        sent.append(1)

    async def work():
        with contextlib.suppress(tenure.InvalidArgument):
            if is_decorator:
                await style.decorate(tenure.once, send, {})()
            else:
                await style.done(current.get().once("send", (), send, in_doubt="repeat"))

    ended = await run(style, work)
    assert (ended.state == "succeeded", ended.in_doubt, sent) == (False, (), [])
    assert "Use @tenure.effect" in ended.error


@contextlib.asynccontextmanager
async def replica(address, job, handler, *, strict):
    async with tenure.connect(address, strict=strict) as client:
        client.job(job.name)(handler)
        async with working(client):
            yield


async def test_recorded_once_call_replays_after_the_switch(address, style, mail):
    results = []

    async def handler(run):
        results.append(await style.done(run.once("send", ["ann"], mail.send)))
        if len(results) == 1:
            raise tenure.Permanent

    async with support.serving(address, uuid.uuid4().hex) as job:
        await job.client.apply_job(job.name, **support.OPTIONS)
        await job.client.trigger_job(job.name)
        async with replica(address, job, style.handler(handler), strict=False):
            await job.reaches("FAILED")
        async with replica(address, job, style.handler(handler), strict=True):
            (occurrence,), _ = await job.client.explain(job.name)
            await job.client.retry_job(occurrence, reason="deployed")
            await job.reaches("SUCCEEDED")
    assert (results, mail.received) == (["to ann"] * 2, ["ann"])


@pytest.mark.parametrize("defers", [False, True])
async def test_operator_reads_the_remedy_and_settles_once(address, style, defers):
    @style.effect
    def greet():
        chat(server)

    async def handler(run):
        try:
            await greet()
        except ChatError as error:
            raise (tenure.NotNow if defers else tenure.Retry)(after=0.01) from error

    with serving(Http, "429", "200") as server:
        async with support.serving(address, uuid.uuid4().hex) as job:
            await job.client.apply_job(job.name, **support.OPTIONS)
            await job.client.trigger_job(job.name)
            async with replica(address, job, style.handler(handler), strict=True):
                assert REMEDY in (await job.doubt()).error
                assert server.requests == 1
                await job.settle(happened=False)
                await job.reaches("SUCCEEDED")
    assert server.requests == 2


@pytest.mark.parametrize("approves_last", [False, True])
async def test_effect_around_approvals_is_held_only_once(address, style, mail, approves_last):
    pay = style.effect(mail.send, approval=True, one_write=True)

    @style.effect
    async def pay_both():
        await pay("ann")
        await pay("bob")

    async def handler(run):
        with contextlib.suppress(tenure.ApprovalRejected):
            await pay_both()

    async with support.serving(address, uuid.uuid4().hex) as job:
        await job.client.apply_job(job.name, **support.OPTIONS)
        await job.client.trigger_job(job.name)
        async with replica(address, job, style.handler(handler), strict=True):
            assert REMEDY in (await job.settle(happened=False)).error
            for approve in (True, approves_last):
                (waiting,) = await asked(job)
                await job.client.decide_approval(waiting, approve=approve, reason="checked")
            await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"][: 1 + approves_last]
