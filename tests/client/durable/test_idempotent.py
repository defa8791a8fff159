"""``idempotent`` and ``begin`` repeat work only on their author's word, and a run's keys are on its path."""

import asyncio
import contextlib
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pydantic
import pytest
import requests
import tenure
import tenure.testing
from tenure._base.notices import warn_once
from tenure._base.runtime.drivers import run_blocking
from tenure._durable import call_fingerprints

from tests.client.durable import support
from tests.client.durable.failing_effects import ChatError, chat, post, post_with_retry, request, run
from tests.client.durable.support import fail_first, triggered
from tests.client.failing_servers import Http, refusing, serving
from tests.client.sidecar_helpers import working

pytestmark = pytest.mark.process


def decline(server):
    if not request(server).ok:
        raise tenure.NotDone


@contextlib.asynccontextmanager
async def decorated(form, address, function, **options):
    """Yield an async function that calls the idempotent ``function``."""
    key = uuid.uuid4().hex
    options["key"] = lambda: key

    async def asynchronous():
        return function()

    if form == "client":
        async with tenure.connect(address) as client:
            yield client.idempotent(**options)(function)
    elif form == "sync client":
        with await asyncio.to_thread(tenure.connect_sync, address) as client:
            yield lambda: asyncio.to_thread(client.idempotent(**options)(function))
    else:
        agent = tenure.Agent("shop", address)
        once = agent.idempotent(**options)
        try:
            yield once(asynchronous) if form == "agent" else lambda: asyncio.to_thread(once(function))
        finally:
            await agent.close()


UNKNOWN = tenure.RecordUnknown
every_form = pytest.mark.parametrize("form", ["client", "sync client", "agent", "sync agent"])


@every_form
@pytest.mark.parametrize(
    ("send", "fault", "options", "then"),
    [
        (post, "reset", {}, UNKNOWN),
        (post, "429", {}, UNKNOWN),
        (post, "503", {}, UNKNOWN),
        (chat, "403", {}, UNKNOWN),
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
        (chat, "403", {"final_errors": (ChatError,), "on_owner_loss": "retry"}, tenure.RecordFailed),
        (post, "429", {"classify": lambda _: 1 / 0, "one_write": True}, UNKNOWN),
        (post, "429", {"classify": lambda _: False, "one_write": True}, UNKNOWN),
        (post, "503", {"one_write": True}, UNKNOWN),
        (post, "503", {"other_errors": "not_done"}, UNKNOWN),
        (post, "later", {"one_write": True}, None),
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


@every_form
@pytest.mark.parametrize("script", [["not json"], ["reset", "429"]], ids=str)
async def test_trusting_function_doubts_http_error_after_a_write(address, form, script):
    def send():
        with contextlib.suppress(httpx2.TransportError):
            return httpx2.post(server.url, trust_env=False).json()
        return httpx2.post(server.url, trust_env=False).raise_for_status()

    with serving(Http, *script) as server:
        async with decorated(form, address, send, other_errors="not_done") as call:
            with pytest.raises((ValueError, httpx2.HTTPStatusError)):
                await call()
            with pytest.raises(UNKNOWN):
                await call()
    assert server.requests == len(script)


@every_form
async def test_any_exception_leaves_the_key_in_doubt(address, form, mail):
    def send():
        mail.received.append("ann")  # Tenure cannot observe this write.
        raise ValueError("a bug")

    async with decorated(form, address, send) as call:
        with pytest.raises(ValueError, match="a bug"):
            await call()
        with pytest.raises(UNKNOWN):
            await call()
    assert mail.received == ["ann"]


@every_form
@pytest.mark.parametrize(
    ("options", "answer", "status", "repeats"),
    [
        *[({"on_owner_loss": "retry"}, str(each), each, True) for each in (404, 429, 500, 503)],
        ({"other_errors": "not_done"}, "404", 404, True),
        ({"other_errors": "not_done"}, "later", 503, True),
        ({"other_errors": "not_done"}, "503", 503, False),
        ({"other_errors": "not_done"}, "500", 500, False),
    ],
)
async def test_error_response_is_returned_but_not_stored(address, form, options, answer, status, repeats):
    with serving(Http, answer, "200") as server:
        async with decorated(form, address, lambda: request(server), **options) as call:
            assert (await call()).status_code == status
            for _ in range(2):
                with contextlib.nullcontext() if repeats else pytest.raises(UNKNOWN):
                    assert (await call()).status_code == 200
    assert server.requests == 1 + repeats


@every_form
@pytest.mark.parametrize("status", [303, 307])
@pytest.mark.parametrize("options", [{"one_write": True}, {"other_errors": "not_done"}], ids=str)
async def test_refusal_after_a_redirect_leaves_the_key_in_doubt(address, form, status, options):
    def charge():
        httpx2.post(bank.url, follow_redirects=True, trust_env=False)

    with refusing() as port, serving(Http, f"{status} http://127.0.0.1:{port}/") as bank:
        async with decorated(form, address, charge, **options) as call:
            with pytest.raises(httpx2.ConnectError):
                await call()
            with pytest.raises(UNKNOWN):
                await call()
    assert bank.requests == 1


@pytest.mark.parametrize("options", [{"classify": lambda _: None}, {"other_errors": "in_doubt"}])
def test_options_that_retry_ignores_are_rejected(options):
    with pytest.raises(tenure.InvalidArgument, match="have no effect with on_owner_loss='retry'"):
        tenure.Agent("shop").idempotent(key=str, on_owner_loss="retry", **options)


SYNC_CRASH = """
import os, sys, tenure
address, prefix = sys.argv[1:]
agent = tenure.Agent("shop", address, ttl_ms=2_000)

@agent.idempotent(key=lambda: f"{prefix}/idempotent")
@agent.idempotent(key=lambda: f"{prefix}/idempotent-retry", on_owner_loss="retry")
def crash():
    client = agent.connect_sync()
    begun = [client.begin(f"{prefix}/begin"), client.begin(f"{prefix}/begin-retry", on_owner_loss="retry")]
    os._exit(7)

crash()
"""
ASYNC_CRASH = """
import asyncio, os, sys, tenure
address, prefix = sys.argv[1:]
agent = tenure.Agent("shop", address, ttl_ms=2_000)

@agent.idempotent(key=lambda: f"{prefix}/idempotent")
@agent.idempotent(key=lambda: f"{prefix}/idempotent-retry", on_owner_loss="retry")
async def crash():
    client = await agent.connect()
    begun = [await client.begin(f"{prefix}/begin"), await client.begin(f"{prefix}/begin-retry", on_owner_loss="retry")]
    os._exit(7)

asyncio.run(crash())
"""


@pytest.mark.parametrize("program", [SYNC_CRASH, ASYNC_CRASH], ids=["sync", "async"])
def test_crash_frees_only_keys_that_may_repeat(address, program):
    prefix = uuid.uuid4().hex
    assert subprocess.run([sys.executable, "-c", program, address, prefix], check=False, timeout=60).returncode == 7
    with tenure.connect_sync(address) as client:
        assert isinstance(client.begin(f"{prefix}/begin", wait=60), tenure.UnknownOutcome)
        second = client.begin(f"{prefix}/begin-retry", on_owner_loss="retry", wait=60)
        second.complete()
        assert second.number == 2

        with pytest.raises(UNKNOWN):
            client.idempotent(key=lambda: f"{prefix}/idempotent", wait=60)(lambda: "sent")()
        may_repeat = client.idempotent(key=lambda: f"{prefix}/idempotent-retry", on_owner_loss="retry", wait=60)
        assert may_repeat(lambda: "sent")() == "sent"


async def test_effect_sees_the_write_of_an_idempotent_function(address):
    @tenure.effect(one_write=True)
    async def outer():
        await inner()
        post(server)

    with serving(Http, "200", "429", "200") as server:
        async with decorated("client", address, lambda: post(server)) as inner:
            assert (await run(support.Async(), outer)).state == "held"


# ---- the keys of a run -------------------------------------------------------------------------------------------


@pytest.fixture
async def job(address):
    async with triggered(address, None) as job:
        yield job


def serve(job, handler):
    job.client.job(job.name)(handler)
    return working(job.client)


@pytest.fixture(params=["begin", "idempotent"])
def send(request, job, style, mail):
    """Return an async function that sends one email under a key of the run, through the client that serves it."""

    def client_for(run):
        return tenure.SyncClient(job.client) if isinstance(run, tenure.SyncRun) else job.client

    async def through_begin(run, to):
        begun = await style.done(client_for(run).begin(run.key(to)))
        if isinstance(begun, tenure.Attempt | tenure.SyncAttempt):
            mail.send(to)
            await style.done(begun.complete())

    async def through_idempotent(run, to):
        await style.decorate(client_for(run).idempotent(key=run.key), mail.send, {})(to)

    return through_begin if request.param == "begin" else through_idempotent


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_unchanged_retry_of_run_keys_succeeds(job, style, send, mail, is_concurrent):
    async def handler(run):
        # The second attempt begins new keys too. With concurrent calls, those come first.
        users = ["ann", "bob"] if run.attempt == 1 else ["ann", "bob", "cy", "di"]
        if not is_concurrent:
            for to in users:
                await send(run, to)
        elif isinstance(run, tenure.SyncRun):
            with ThreadPoolExecutor(len(users)) as pool:
                list(pool.map(lambda to: run_blocking(send(run, to)), reversed(users)))
        else:
            await asyncio.gather(*(send(run, to) for to in reversed(users)))
        fail_first(run)

    async with serve(job, style.handler(handler)):
        ended = await job.reaches("SUCCEEDED")
    assert (ended.attempt, ended.reason, sorted(mail.received)) == (2, "", ["ann", "bob", "cy", "di"])


@pytest.mark.parametrize("instead", [[], ["bob"]])
async def test_retry_that_skips_a_run_key_is_held(job, style, send, mail, instead):
    async def handler(run):
        for to in ["ann"] if run.attempt == 1 else instead:
            await send(run, to)
        fail_first(run)

    async with serve(job, style.handler(handler)):
        assert "ann" in (await job.doubt()).error
        assert mail.received == ["ann"]
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", *instead]


async def test_run_key_inside_a_replayed_step_is_reached(job, style, send, mail):
    async def greet(run):
        await send(run, "ann")

    def greet_in_thread(run):
        run_blocking(send(run, "ann"))

    async def handler(run):
        await style.done(tenure.step(greet_in_thread if isinstance(run, tenure.SyncRun) else greet)(run))
        fail_first(run)
        await send(run, "bob")

    async with serve(job, style.handler(handler)):
        ended = await job.reaches("SUCCEEDED")
    assert (ended.attempt, ended.reason, mail.received) == (2, "", ["ann", "bob"])


@contextlib.asynccontextmanager
async def sharing_a_key(is_sync, address):
    """Yield a decorator whose functions share one key, and an async function that calls one of them."""
    key = uuid.uuid4().hex
    agent = tenure.Agent("shop", address)
    try:
        client = agent if is_sync else await agent.connect()

        def once(function, **options):
            return client.idempotent(key=lambda *_: key, **options)(function)

        yield once, asyncio.to_thread if is_sync else lambda function, *args: function(*args)
    finally:
        await agent.close()


sync_and_async = pytest.mark.parametrize("is_sync", [False, True])


def charge(order):
    return "charged"


def refund(order):
    return "refunded"


@tenure.resource
class Charge:
    def run(self, order):
        return "charged"


@tenure.resource
class Refund:
    def run(self, order):
        return "refunded"


@tenure.data
class Shop:
    def __init__(self, customer, amount=20):
        self.customer = customer
        self._amount = amount
        self.session = requests.Session()

    def charge(self, order):
        return f"receipt for {self.customer}"


def refunding(amount):
    return lambda order: f"refunded {amount}"


@sync_and_async
@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        (charge, refund, "function"),
        (lambda order: "charged", lambda order: "refunded", "function"),
        (Charge().run, Refund().run, "function"),
        (Shop("ann").charge, Shop("bob").charge, "value of self.customer"),
        (Shop(1.5).charge, Shop(2.5).charge, "value of self.customer"),
        (Shop("ann").charge, Shop("ann", 50).charge, "value of self._amount"),
        (refunding(20), refunding(50), "value of amount"),
    ],
)
async def test_key_answers_no_other_function_or_object(sidecar, is_sync, first, second, difference):
    async with sharing_a_key(is_sync, sidecar.address) as (once, call):
        result = await call(once(first), 7)
        with pytest.raises(tenure.RecordMismatch, match=f" another {difference}"):
            await call(once(second), 7)
        assert await call(once(second, payload=lambda order: {"order": order}), 7) == result


@sync_and_async
async def test_counter_warns_at_once_and_payload_exempts_it(sidecar, is_sync, caplog):
    class Counting(Shop):
        def charge(self, order):
            self._amount += 1
            return "receipt"

    warn_once.cache_clear()
    async with sharing_a_key(is_sync, sidecar.address) as (once, call):
        shop = Counting("ann")
        await call(once(shop.charge), 7)
        assert "Counting.charge has changed self._amount" in caplog.text
        with pytest.raises(tenure.RecordMismatch, match=r"another value of self\._amount.*payload="):
            await call(once(shop.charge), 7)
        assert await call(once(shop.charge, payload=lambda order: {"order": order}), 7) == "receipt"


@sync_and_async
async def test_new_payload_still_matches_older_keys(sidecar, is_sync):
    def hook(order, at):
        return uuid.uuid4().hex

    async with sharing_a_key(is_sync, sidecar.address) as (once, call):
        result = await call(once(hook), 7, 1)
        with pytest.raises(tenure.RecordMismatch, match=r"pass payload=.*keys stored from then on"):
            await call(once(hook), 7, 2)
        stated = once(hook, payload=lambda order, at: {"order": order})
        assert await call(stated, 7, 1) == result
        for arguments in ((7, 2), (8, 1), (7, object())):
            with pytest.raises(tenure.RecordMismatch, match="keys stored from then on") as raised:
                await call(stated, *arguments)
            assert "payload=" not in str(raised.value)


async def test_stated_payload_is_not_taken_for_arguments(sidecar):
    async with sharing_a_key(False, sidecar.address) as (once, call):
        await call(once(charge, payload=lambda order: {"order": order}), 7)
        with pytest.raises(tenure.RecordMismatch):
            await call(once(charge, payload=lambda order: {"order": order + 1}), 7)


class Event(pydantic.BaseModel, extra="allow"):
    order: str


@sync_and_async
@pytest.mark.parametrize("payload", [None, lambda event: event], ids=["inputs", "payload"])
@pytest.mark.parametrize(
    ("first", "same", "other", "field"),
    [
        (Event(order="A", kind="paid"), Event(kind="paid", order="A"), Event(order="A", kind="shipped"), ".kind"),
        (
            {"usd": 1, "sent_at": "10:00"},
            {"sent_at": "10:00", "usd": 1.0},
            {"usd": 1, "sent_at": "shipped"},
            ".sent_at",
        ),
        ({"usd": 1, "note": "shipped"}, {"note": "shipped", "usd": 1}, {"usd": 1}, ""),
        ({1, 9}, {9, 1}, [1, 9], ""),
        (Shop("ann"), Shop("ann"), Shop("ann", 20.5), "._amount"),
    ],
)
async def test_mismatch_names_the_input_but_no_value(sidecar, is_sync, payload, first, same, other, field):
    async with sharing_a_key(is_sync, sidecar.address) as (once, call):
        handle = once(lambda event: uuid.uuid4().hex, payload=payload)
        assert await call(handle, first) == await call(handle, same)
        with pytest.raises(tenure.RecordMismatch) as raised:
            await call(handle, other)
    name = "event" if payload is None else "payload"
    assert f"{raised.value.facts['key']!r} was used before with another value of {name}{field}. " in str(raised.value)
    assert ("payload=" in str(raised.value)) == (payload is None) and "shipped" not in str(raised.value)


async def test_extra_field_counts_in_a_begun_key(sidecar):
    key = uuid.uuid4().hex
    async with tenure.connect(sidecar.address) as client:
        await (await client.begin(key, Event(order="A", kind="paid"))).complete()
        assert isinstance(await client.begin(key, {"order": "A", "kind": "paid"}), tenure.Completed)
        with pytest.raises(tenure.RecordMismatch, match=f"{key}.*exclude="):
            await client.begin(key, Event(order="A", kind="shipped"))


def define(module, body):
    scope = {"__name__": module}
    exec(f"def handle(event):\n    return act(event)\ndef act(event):\n    return {body}", scope)
    return scope["handle"]


@pytest.mark.parametrize(
    ("agent", "body", "options", "matches"),
    [
        ("crm", "'noted'", {}, False),
        ("crm", "'billed'", {}, True),  # a shared library
        ("billing", "'noted'", {}, True),  # a deploy
        (None, "'noted'", {}, True),  # The default name is new in every process.
        ("crm", "'noted'", {"payload": lambda event: {"event": event}}, True),
    ],
)
async def test_other_service_never_gets_the_result(sidecar, monkeypatch, agent, body, options, matches):
    key = uuid.uuid4().hex
    async with tenure.connect(sidecar.address, agent="billing") as client:
        await client.idempotent(key=lambda _: key)(define("billing", "'billed'"))(7)
    monkeypatch.setattr(call_fingerprints, "_definitions", set())  # The second is another process.
    async with tenure.connect(sidecar.address, agent=agent) as client:
        call = client.idempotent(key=lambda _: key, **options)(define("moved", body))(7)
        if matches:
            assert await call == "billed"
        else:
            with pytest.raises(tenure.RecordMismatch, match=f"handle .*{key}.*'billing'.*'crm'.*payload="):
                await call


async def test_cluster_below_level_11_still_tells_calls_apart():
    with tenure.testing.sidecar(feature_level_max=10) as older:
        async with sharing_a_key(False, older.address) as (once, call):
            assert await call(once(Shop("ann").charge), 7) == await call(once(Shop("ann").charge), 7)
            with pytest.raises(tenure.RecordMismatch, match="with other inputs"):
                await call(once(Shop("ann", 50).charge), 7)


@pytest.mark.parametrize(("is_done", "result"), [(True, "earlier"), (False, "charged")])
async def test_record_with_only_a_payload_hash_matches(sidecar, is_done, result):
    """Release 0.9.0 stored such fingerprints."""
    key = uuid.uuid4().hex
    async with tenure.connect(sidecar.address) as client:
        attempt = await client.begin(key, {"order": 7})
        await (attempt.complete(b'"earlier"') if is_done else attempt.fail(retryable=True))
        once = client.idempotent(key=lambda order: key)(charge)
        assert [await once(7), await once(7)] == [result] * 2
        with pytest.raises(tenure.RecordMismatch, match="with other arguments"):
            await once(8)


@sync_and_async
async def test_begun_key_is_in_doubt_after_its_client_closes(sidecar, is_sync):
    key = uuid.uuid4().hex

    def begin_and_close():
        with tenure.connect_sync(sidecar.address) as client:
            client.begin(key)

    if is_sync:
        await asyncio.to_thread(begin_and_close)
    else:
        async with tenure.connect(sidecar.address) as client:
            await client.begin(key)
    async with tenure.connect(sidecar.address) as second:
        assert isinstance(await second.begin(key, wait=20), tenure.UnknownOutcome)
