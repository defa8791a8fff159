"""Private and secret changes are restored or held, and never dropped in silence."""

import functools
import gc
import io
import threading
import weakref

import pydantic
import pytest
import tenure.testing
from tenure._inspection.changes.stored import detach
from tenure._models.loops.tools import Kind

from tests.client.durable.support import fail_first
from tests.client.models.loops.test_state import NOTICE, Cart, replay, replay_accepted, run_agent, saved, setting  # noqa: F401

SCOPE = {"io": io, "threading": threading, "pydantic": pydantic}


@tenure.data
class Basket:
    def __init__(self):
        self._items = []
        self._index = None
        self._lines = [Cart()]
        self._buffer = bytearray()
        self.credentials = {"user": "ann"}
        self.notes.clear()

    items = property(lambda self: self._items)
    index = property(lambda self: self._index)
    notes = functools.cached_property(lambda _: [])


class Model(pydantic.BaseModel):
    _items: list = []
    _index: dict | None = None
    items = property(lambda self: self._items)
    index = property(lambda self: self._index)


def running(*statements):
    return [lambda context, code=code: exec(code, SCOPE, {"s": context.data}) for code in statements]


@pytest.mark.parametrize("cls", [Basket, Model])
async def test_exposed_collection_is_restored(cls, caplog):
    tools = running("s._items.append(1)", "s._items = [*s._items, 2]", "s._index = {}", "s.index['tea'] = 1")
    _, second = await replay(lambda: run_agent(cls(), *tools))
    assert (second.items, second.index) == ([1, 2], {"tea": 1})
    assert NOTICE not in caplog.text


OMITTED = [
    "s._ready = True",
    "del s._lines",
    "s._lines[0].items.append(1)",
    "s._buffer.append(1)",
    "s._items = None",
    "s._index = {'file': iter([])}",
    "s._index = ['x' * 1_000_000]",
    "s.notes.append(1)",
    "s.booking_token = 'hunter2'",
    "s.credentials['user'] = 'hunter2'",
    "s.pin = pydantic.SecretStr('hunter2')",
    "s.report = io.BytesIO()",
]


async def test_unstorable_change_is_named_by_its_attribute(caplog):
    await replay(lambda: run_agent(Basket(), *running("s.count = 1; s.rows = [iter([])]"), kind=Kind.STEP))
    assert "in the list 'rows', " in caplog.text


async def test_private_connection_is_no_change(caplog):
    await replay(lambda: run_agent(Basket(), *running("s._lock = threading.Lock()", "s._lock = None")))
    assert NOTICE not in caplog.text


@pytest.mark.process
async def test_accepted_replay_keeps_the_old_cache(address):
    tools = running("s._index = {1: iter([])}", "s._index[2] = 2")
    holds, second = await replay_accepted(address, lambda: run_agent(Basket(), *tools))
    assert ["deps._index, which" in why for why in holds] == [True, True]
    assert second.index is None


@pytest.mark.gate
@pytest.mark.parametrize(
    "code",
    [
        "s.other = 'postgres://app:hunter2@db/shop'",
        "s.other = 'host=db password=hunter2'",
        "s.other = 'https://api.example/a?api_key=hunter2'",
        "s.other = {'first line\\nsk_live_hunter2'}",
        "s.other = b'sk_live_hunter2'",
        "s.other['sk_live_hunter2'] = []",
    ],
)
async def test_secret_text_is_not_stored(code, saved, caplog):  # noqa: F811
    first, second = await replay(lambda: run_agent(Cart(other={}), *running(code), kind=Kind.STEP))
    assert first == second
    assert "a password or a key" in caplog.text
    assert "hunter2" not in repr(list(map(detach, saved))) + caplog.text


@pytest.mark.gate
@pytest.mark.parametrize(
    "text",
    [
        "https://s3.example/a?X-Amz-Credential=AKIA%2F1&X-Amz-Security-Token=abc&X-Amz-Signature=0f",
        "https://blob.example/a?sv=1&sig=0f",
        "https://files.example/a?alt=media&token=0f",
        "the plan Basic e-mail",
        "connect(user, password=password)",
    ],
)
async def test_signed_url_and_prose_are_restored(text):
    assert await replay(lambda: run_agent(Cart(), setting(lambda: text))) == [Cart(other=text)] * 2


def test_replayed_error_names_changed_arguments():
    @tenure.step
    def fill(items):
        items.append(1)
        raise KeyError

    def handler(run):
        with pytest.raises(KeyError):
            fill([])
        tenure.effect(lambda: None, name="mail")()
        fail_first(run)

    ended = tenure.testing.run(handler, attempts=2)
    assert ended.state == "held"
    assert f"fill has changed items, which {NOTICE}" in ended.error


async def test_state_too_large_to_compare_is_named(caplog, monkeypatch):
    monkeypatch.setattr("tenure._inspection.changes.checksums.BUFFER_BYTES_MAX", 8)
    await replay(lambda: run_agent(Cart(other=bytearray(10)), *running("s.other[1] = 1")))
    assert "the state is too large" in caplog.text


@pytest.mark.gate
@pytest.mark.parametrize("wrap", [Cart, lambda items: {"items": items}], ids=["object", "dict"])
async def test_finished_loops_release_their_data(wrap):
    async def work():
        baskets = weakref.WeakSet()
        for number in range(12):
            items = [Basket()]
            baskets.update(items)
            await run_agent(wrap(items), lambda _, items=items: items.append(1), message=number)
        gc.collect()
        await run_agent(None)
        return len(baskets)

    assert await replay(work) == [1, 1]
