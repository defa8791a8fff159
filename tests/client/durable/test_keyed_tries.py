"""A step's key may be the same for several customers. Each still gets the result of their own call."""

import contextlib
import random
import threading

import pytest
import tenure
from tenure._durable.journal.journal_pages import JournalPages

from tests.client.durable.support import triggered

pytestmark = pytest.mark.process
CUSTOMERS = ["ann", "bob", "cy", "di"]


@tenure.data
class Api:
    def __init__(self, customer, is_opaque=False):
        self._customer = customer
        self.name = "" if is_opaque else customer
        self.lock = threading.Lock()
        if is_opaque:
            self.__class__ = OpaqueApi


@tenure.resource
class OpaqueApi(Api):
    """Only the order of calls shows its customer."""


@pytest.fixture
def fetch(style, mail):
    return style.step(lambda api, path: mail.send(api._customer), name="fetch", key="path")


@pytest.mark.parametrize("shape", ["argument", "opaque", "self", "closure", "changed", "full store"])
async def test_next_customer_is_no_retry(start, style, fetch, mail, monkeypatch, shape):
    texts = {}

    def get(self, path):
        return mail.send(self._customer)

    async def reject(self):
        raise tenure.LimitReached("full")

    def read(customer, shared):
        if shape == "closure":
            return style.step(lambda path: mail.send(customer), name="fetch", key="path")("/inbox")
        if shape == "changed":
            shared.name = shared._customer = customer
            return fetch(shared, "/inbox")
        return (style.step(get, key="path") if shape == "self" else fetch)(Api(customer, shape == "opaque"), "/inbox")

    async def handler(run):
        errors = []
        shared = Api("")
        for customer in CUSTOMERS:
            try:
                texts[customer] = await read(customer, shared)
            except OSError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    if shape == "full store":
        monkeypatch.setattr(JournalPages, "send", reject)
    mail.faults = {"ann": [404]}
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert texts == {each: f"to {each}" for each in CUSTOMERS}
    assert shape == "full store" or sorted(mail.received) == CUSTOMERS


@pytest.mark.parametrize("is_new_client", [False, True])
async def test_own_retry_is_paid_once(start, style, fetch, mail, is_new_client):
    send = style.effect(lambda text: mail.send("mail"), name="send")

    async def handler(run):
        api = Api("ann")
        for _ in range(3):
            with contextlib.suppress(OSError):
                text = await fetch(Api("ann") if is_new_client else api, "/inbox")
                break
        if is_new_client or run.attempt > 1:
            await send(text)
        if run.attempt < 4:
            raise ValueError("a later failure")

    mail.faults = {"ann": [404, 404]}
    async with start(handler, attempts_max=5) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "mail"]


@pytest.mark.parametrize("faults", [{"ann": [404], "mail": [404]}, {"ann": [404, 404], "bob": [404, 404]}])
async def test_effect_keeps_the_results_of_own_retries(start, style, mail, faults):
    fetch = style.step(lambda api: mail.send(api.name) and len(mail.received), name="fetch", key=lambda api: "inbox")
    send = style.effect(lambda texts: mail.send("mail"), name="send", one_write=True)

    async def read(customer):
        with contextlib.suppress(OSError):
            return await fetch(Api(customer))
        return await fetch(Api(customer))

    async def handler(run):
        await send([await read("ann"), await read("bob")])
        assert run.attempt > 4

    mail.faults = {name: list(each) for name, each in faults.items()}
    async with start(handler, attempts_max=6) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "mail"]


async def test_failed_login_leaves_the_next_inbox_alone(address, mail):
    login = tenure.step(lambda customer: mail.send(f"login-{customer}"), name="login")
    fetch = tenure.step(lambda api, path: mail.send(api._customer), name="fetch", key="path")
    texts = {}

    def handler(run):
        for customer in CUSTOMERS:
            with contextlib.suppress(OSError):
                texts[customer] = login(customer) and fetch(Api(customer, is_opaque=True), "/inbox")
        assert "ann" in texts

    mail.faults = {"login-ann": [404]}
    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert texts == {each: f"to {each}" for each in CUSTOMERS} and len(mail.received) == 8


@pytest.mark.parametrize("seed", range(40))
async def test_no_customer_gets_anothers_result(start, style, fetch, mail, seed):
    rng = random.Random(seed)
    is_opaque, is_new_client, raises_cause, sends_at_once = (rng.random() < 0.5 for _ in range(4))
    pages = "abc"[: seed % 3 + 1]
    tries = rng.randint(1, 3)
    stops = {(attempt, rng.choice(CUSTOMERS)) for attempt in range(1, rng.randint(1, 4))}
    mail.faults = {each: rng.choices([200, 404], k=4) for each in CUSTOMERS}
    sent = []
    send = style.effect(lambda to, text: sent.append((to, text)), name="send", key="to")

    async def read(customer):
        return " and ".join({await read_page(customer, path) for path in pages})

    async def read_page(customer, path):
        api = Api(customer, is_opaque)
        for left in reversed(range(tries)):
            with contextlib.suppress(OSError if left else ()):
                return await fetch(Api(customer, is_opaque) if is_new_client else api, path)
        raise AssertionError("the last try raises")

    async def handler(run):
        texts = {}
        errors = []
        for customer in CUSTOMERS:
            try:
                texts[customer] = await read(customer)
                if sends_at_once:
                    await send(customer, texts.pop(customer))
            except OSError as error:
                errors.append(error)
            if (run.attempt, customer) in stops:
                raise ValueError("a later failure")
        if errors:
            raise errors[0] if raises_cause or sends_at_once else ValueError("some have failed")
        for customer, text in texts.items():
            await send(customer, text)

    async with start(handler, attempts_max=30, retry_max=0.01) as job:
        await job.reaches("SUCCEEDED")
    assert sorted(sent) == [(each, f"to {each}") for each in CUSTOMERS]
