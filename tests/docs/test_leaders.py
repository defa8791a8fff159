"""The bot and the stream consumer of the election guide."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import tenure
from tenure.testing import run_leader

from tests.docs.page import block


def load(code, **names):
    names |= {"agent": tenure.Agent("shop"), "asyncio": asyncio, "tenure": tenure}
    exec(code, names)
    return names


class Bot:
    """Like a real bot, it receives in a task of its own, and `stop` waits for that task."""

    def __init__(self, rounds):
        self.rounds, self.is_stopped = rounds, False

    async def start(self):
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
    healthy, dying = bots = Bot(100), Bot(1)
    chat = load(block("guide/leader-election.md", "bot.start()"), build_bot=iter(bots).__next__)["chat"]
    run_leader(chat, until=lambda: healthy.rounds < 95)
    with pytest.raises(RuntimeError, match="the bot has stopped"):
        run_leader(chat)
    assert healthy.is_stopped and dying.is_stopped


def test_stream_keeps_leading_through_ten_quiet_minutes():
    incoming, answered = asyncio.Queue(), asyncio.Queue()

    def connect():
        asyncio.get_running_loop().call_later(600, incoming.put_nowait, "hello")
        return nullcontext(SimpleNamespace(recv=incoming.get))

    consume = load(block("guide/leader-election.md", "stream.recv()"), connect=connect, answer=answered.put)["consume"]
    run_leader(consume, until=answered.qsize)
    assert answered.get_nowait() == "hello"
