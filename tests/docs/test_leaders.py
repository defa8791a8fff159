"""The poller, the bot and the stream consumer of the election guide."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure.testing import run_leader

from tests.cli.console import Console
from tests.docs.page import block
from tests.support.sidecars import running
from tests.support.waiting import eventually


def load(code, **names):
    names |= {"agent": tenure.Agent("shop"), "asyncio": asyncio, "tenure": tenure}
    exec(code, names)
    return names


def test_poller_continues_from_its_offset():
    poll = load(block("guide/leader-election.md", "fetch_messages"))["poll"]
    offsets = []
    run_leader(poll, until=lambda: len(offsets) >= 2, checkpoints=offsets)
    run_leader(poll, until=lambda: len(offsets) >= 4, checkpoints=offsets)
    assert offsets == [b"1", b"2", b"3", b"4"]


class Updater:
    """Like the real one, it receives in a task of its own, and `stop` waits for that task."""

    def __init__(self, rounds):
        self.rounds, self.is_stopped = rounds, False

    async def start_polling(self):
        self.running = True
        self._task = asyncio.create_task(self._receive())

    async def _receive(self):
        while self.running and self.rounds:
            self.rounds -= 1
            await asyncio.sleep(1)
        self.running = False

    async def stop(self):
        self.running = False
        await self._task
        self.is_stopped = True


def test_bot_and_its_term_end_together():
    healthy, dying = Updater(100), Updater(1)
    bots = [AsyncMock(updater=each) for each in (healthy, dying)]
    chat = load(block("guide/leader-election.md", "bot.start()"), build_bot=map(contextlib.nullcontext, bots).__next__)[
        "chat"
    ]
    run_leader(chat, until=lambda: healthy.rounds < 95)
    with pytest.raises(RuntimeError, match="the bot has stopped"):
        run_leader(chat)
    assert healthy.is_stopped and not dying.running
    assert [bot.stop.await_count for bot in bots] == [1, 1]


def test_stream_keeps_leading_through_ten_quiet_minutes():
    incoming, answered = asyncio.Queue(), asyncio.Queue()

    def connect():
        asyncio.get_running_loop().call_later(600, incoming.put_nowait, "hello")
        return contextlib.nullcontext(SimpleNamespace(recv=incoming.get))

    consume = load(block("guide/leader-election.md", "stream.recv()"), connect=connect, answer=answered.put)["consume"]
    run_leader(consume, until=answered.qsize)
    assert answered.get_nowait() == "hello"


async def test_stream_stops_although_a_message_arrives():
    """On Python 3.11, `asyncio.wait_for` would return the message and swallow the cancellation."""
    received = []

    async def recv():
        received.append(asyncio.get_running_loop().create_future())
        return await received[-1]

    stream = contextlib.nullcontext(SimpleNamespace(recv=recv))
    answer = AsyncMock(side_effect=AssertionError("the leader has continued after its stop"))
    names = load(block("guide/leader-election.md", "stream.recv()"), connect=lambda: stream, answer=answer)
    leading = asyncio.create_task(names["consume"](Mock()))
    await eventually(lambda: received)
    received[0].set_result("hello")
    leading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await leading


@pytest.mark.process
@pytest.mark.parametrize("switch", ["pause", "kill"])
async def test_poller_keeps_messages_while_its_job_is_off(tmp_path, monkeypatch, switch):
    async with running(tmp_path) as node:
        monkeypatch.setenv("TENURE_ADDRESS", node.address)
        console = Console(node.address, "default", tmp_path)
        inbox, offsets, answer = [], [], AsyncMock()

        async def fetch_messages(after):
            offsets.append(after)
            return inbox[after:]

        names = load(block("guide/leader-election.md", "fetch_messages"))
        names.update(fetch_messages=fetch_messages, answer=answer)
        async with names["agent"].lifespan():
            await eventually(lambda: len(offsets) >= 2, 30)
            await asyncio.to_thread(console.tenure, f"{switch} reply --reason test")
            offsets.clear()
            inbox += [{"id": 1}, {"id": 2}]
            await eventually(lambda: len(offsets) >= 2, 30)
            assert set(offsets) == {0} and not answer.await_count
            await asyncio.to_thread(console.tenure, "resume reply --reason test")
            await eventually(lambda: offsets[-1] == 2 and answer.await_count >= 2, 30)
            assert "failures" not in (await asyncio.to_thread(console.tenure, "lease get poller")).text
        assert sorted(call.args[0]["id"] for call in answer.await_args_list) == [1, 2]


@pytest.mark.process
async def test_poller_passes_a_changed_message(tmp_path, monkeypatch):
    async with running(tmp_path) as node, tenure.connect(node.address) as client:
        monkeypatch.setenv("TENURE_ADDRESS", node.address)
        # An earlier leader triggered the first message, and crashed before its checkpoint.
        await client.apply_job("reply", owner="support", runbook_url="https://wiki.example/reply")
        await client.trigger_job("reply", key="1", payload={"id": 1, "link": "old"})
        offsets, answer = [], AsyncMock()

        async def fetch_messages(after):
            offsets.append(after)
            return [{"id": number, "link": "new"} for number in (1, 2, 3)][after:]

        names = load(block("guide/leader-election.md", "fetch_messages"))
        names.update(fetch_messages=fetch_messages, answer=answer)
        async with names["agent"].lifespan():
            await eventually(lambda: 3 in offsets and answer.await_count >= 3, 30)
        assert sorted(call.args[0]["id"] for call in answer.await_args_list) == [1, 2, 3]


@pytest.mark.process
async def test_bots_messages_outlive_its_process(tmp_path, monkeypatch):
    async with running(tmp_path) as node:
        monkeypatch.setenv("TENURE_ADDRESS", node.address)
        names = load(block("guide/leader-election.md", "bot.start()"))
        async with tenure.connect(node.address) as names["agent"]:
            await names["agent"].apply_job("reply", owner="support", runbook_url="https://wiki.example/reply")
            for number, text in ((1, "a"), (2, "b"), (2, "b"), (2, "changed"), (3, "c")):
                await names["enqueue"](SimpleNamespace(update_id=number, to_dict={"text": text}.copy), None)

        answer = AsyncMock()
        successor = load(block("guide/leader-election.md", "fetch_messages"))
        successor.update(fetch_messages=AsyncMock(return_value=[]), answer=answer)
        async with successor["agent"].lifespan():
            await eventually(lambda: answer.await_count >= 3, 30)
            assert len(await successor["agent"].occurrences("reply")) == 3
        assert sorted(call.args[0]["text"] for call in answer.await_args_list) == ["a", "b", "c"]


@pytest.mark.process
async def test_connectors_follow_the_customers(tmp_path, monkeypatch):
    async with running(tmp_path) as node, tenure.connect(node.address) as client:
        monkeypatch.setenv("TENURE_ADDRESS", node.address)
        customers, indexed = {"ann", "bob"}, []
        names = {"__name__": "connectors", "print": lambda _, document: indexed.append(document)}
        exec(block("guide/leader-election.md", "follow_customers").replace("sleep(5)", "sleep(0.05)"), names)
        names["list_customers"] = AsyncMock(side_effect=customers.copy)

        async def has_elections(*wanted):
            return [lease.name async for lease in client.list_leases("connector:")] == list(wanted)

        serving = asyncio.create_task(names["main"]())
        await eventually(lambda: len(indexed) == 2, 30)
        customers ^= {"bob", "cid"}
        await eventually(lambda: has_elections("connector:ann", "connector:cid"), 30)
        await eventually(lambda: len(indexed) == 3, 30)
        serving.cancel()
        await asyncio.wait([serving])
        await names["agent"].close()
    assert sorted(indexed) == [["ann", 1], ["bob", 1], ["cid", 1]]
