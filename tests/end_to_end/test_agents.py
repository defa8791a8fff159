"""The agents of the examples, each run by hand: what they leave in the ledger, and what they tell the scheduler."""

from __future__ import annotations

import argparse
import asyncio
import io
import json
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import aiohttp
import pytest
import tenure
import tenure.testing

from chaos.live.model_agent import ModelAgent
from examples.digest_agent import DigestAgent, digest_of
from examples.ledger import StaleTokenError
from examples.model_stand_in import StandIn, parse_script, start
from sidecar.dev.ports import free_ports
from tests.support.waiting import eventually

TEXT = "one two three\n\nfour five\n\nsix\n"
KEY = "job/digest/1700000000000"


@dataclass
class HandMadeRun:
    """A run with a chosen fencing token."""

    token: int
    attempt: int = 1
    interrupt_cause: str | None = None
    idempotency_key: str = KEY
    due_wall_ms: int = 1_700_000_000_000


def as_run(run: HandMadeRun) -> tenure.Run:
    return cast(tenure.Run, run)


@pytest.fixture
def options(tmp_path: Path) -> argparse.Namespace:
    (tmp_path / "inbox").mkdir()
    (tmp_path / "inbox" / "a.txt").write_text(TEXT)
    return argparse.Namespace(name="agent-1", ledger=tmp_path / "ledger.db", inbox=tmp_path / "inbox", step_ms=0)


@pytest.fixture
def agent(options: argparse.Namespace) -> Iterator[DigestAgent]:
    agent = DigestAgent(options, io.StringIO())
    yield agent
    agent.ledger.close()


class Audit:
    """The contents of the ledger."""

    def __init__(self, ledger: Path) -> None:
        self._ledger = ledger

    def rows(self, sql: str) -> list[Any]:
        with closing(sqlite3.connect(self._ledger)) as db:
            return [row[0] if len(row) == 1 else row for row in db.execute(sql)]

    def steps(self, token: int) -> list[str]:
        return self.rows(f"SELECT step FROM writes WHERE token = {token} ORDER BY number")

    def counts(self) -> list[int]:
        return self.rows("SELECT words FROM counts ORDER BY paragraph")

    def posted(self) -> int:
        return len(self.rows("SELECT number FROM postings"))


@pytest.fixture
def audit(options: argparse.Namespace) -> Audit:
    return Audit(options.ledger)


async def stop_at_pause(agent, run, number, error=asyncio.CancelledError):
    """Run the handler, and stop it at its n-th pause. The first three are in steps, the last two in the write."""
    pauses = [None] * (number - 1) + [error]
    with patch.object(agent, "take_time", side_effect=pauses), pytest.raises(error):
        await agent.digest(as_run(run))


async def test_a_run_writes_its_document(agent: DigestAgent, audit: Audit) -> None:
    assert await agent.digest(as_run(HandMadeRun(token=5))) == {"words": 6, "digest": digest_of(TEXT)}
    assert audit.steps(5) == ["start", "count 0", "count 1", "count 2", "seal", "post"]


async def test_after_a_crash_only_the_remaining_paragraphs_are_counted(agent: DigestAgent, audit: Audit) -> None:
    with patch.object(agent, "take_time") as pause:
        ended = await tenure.testing.run(agent.digest, crash_after=2, attempts=2)
    assert (ended.attempts, ended.json()) == (2, {"words": 6, "digest": digest_of(TEXT)})
    assert pause.await_count == 3 + 2, "one for each paragraph, and two in the write"
    assert (audit.counts(), audit.posted()) == ([3, 2, 1], 1)


@pytest.mark.parametrize("error", [asyncio.CancelledError, OSError])
@pytest.mark.parametrize("pause", range(1, 6))
async def test_the_next_attempt_or_a_retry_posts_the_whole_document(agent, audit, error, pause):
    await stop_at_pause(agent, HandMadeRun(token=5), pause, error)
    assert audit.posted() == 0
    second = HandMadeRun(token=6, attempt=2)
    assert await agent.digest(as_run(second)) == {"words": 6, "digest": digest_of(TEXT)}
    assert (audit.counts(), audit.posted()) == ([3, 2, 1], 1)


async def test_retry_does_not_repeat_existing_posting(agent: DigestAgent, audit: Audit) -> None:
    first = await agent.digest(as_run(HandMadeRun(token=5)))
    assert await agent.digest(as_run(HandMadeRun(token=6, attempt=2))) == first
    assert audit.posted() == 1


@pytest.mark.parametrize("cause", ["timeout", "killed"])
@pytest.mark.parametrize("pause", [1, 5])
async def test_a_cancelled_run_removes_the_partial_writes_of_all_attempts(agent, audit, cause, pause):
    await stop_at_pause(agent, HandMadeRun(token=4), 4, OSError)
    assert audit.counts() == [3, 2, 1]
    await stop_at_pause(agent, HandMadeRun(token=5, attempt=2, interrupt_cause=cause), pause)
    assert (audit.rows("SELECT key FROM documents"), audit.counts(), audit.posted()) == ([], [], 0)
    assert audit.steps(5)[-1] == "withdraw"


async def test_an_agent_that_was_replaced_changes_nothing(agent: DigestAgent, audit: Audit) -> None:
    await agent.digest(as_run(HandMadeRun(token=6, attempt=2)))
    with pytest.raises(StaleTokenError):
        await agent.digest(as_run(HandMadeRun(token=5)))
    assert audit.steps(5) == []


class Asked:
    """An agent and the model that it asks."""

    def __init__(self, agent: ModelAgent, lines: list[dict[str, Any]]) -> None:
        self.agent = agent
        self.lines = lines

    def events(self) -> list[str]:
        return [line["event"] for line in self.lines]


@pytest.fixture
async def asked(script: str, options: argparse.Namespace) -> AsyncIterator[Asked]:
    lines: list[dict[str, Any]] = []
    (port,) = free_ports(1)
    runner = await start(StandIn(parse_script(script), lines.append), port)
    options.model = f"http://127.0.0.1:{port}/v1/summarize"
    async with aiohttp.ClientSession() as http:
        agent = ModelAgent(options, io.StringIO(), http)
        yield Asked(agent, lines)
        agent.ledger.close()
    await runner.cleanup()


@pytest.mark.parametrize("script", ["429:1.5, ok"])
async def test_http_429_raises_retry_with_server_delay(asked: Asked, audit: Audit) -> None:
    with pytest.raises(tenure.Retry) as told:
        await asked.agent.summarize(as_run(HandMadeRun(token=5)))
    assert told.value.after == 1.5
    assert await asked.agent.summarize(as_run(HandMadeRun(token=6, attempt=2))) == {
        "words": 6, "digest": digest_of(TEXT),
    }  # fmt: skip
    assert [(line["key"], line["token"]) for line in asked.lines if line["event"] == "asked"] == [(KEY, 5), (KEY, 6)]
    assert audit.posted() == 1


@pytest.mark.parametrize("script", ["500"])
async def test_server_error_is_retryable(asked: Asked) -> None:
    with pytest.raises(tenure.Retry, match="answers 500") as told:
        await asked.agent.summarize(as_run(HandMadeRun(token=5)))
    assert told.value.after == 0


@pytest.mark.parametrize("script", ["hang"])
async def test_hanging_request_is_abandoned_on_cancel(asked: Asked, audit: Audit) -> None:
    waiting = asyncio.create_task(asked.agent.summarize(as_run(HandMadeRun(token=5))))
    await eventually(lambda: asked.events() == ["asked"])
    assert not waiting.done()
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await eventually(lambda: asked.events() == ["asked", "abandoned"])
    assert audit.rows("SELECT step FROM writes") == ["withdraw"]


async def test_unreachable_server_is_retryable(options: argparse.Namespace) -> None:
    (port,) = free_ports(1)
    options.model = f"http://127.0.0.1:{port}/v1/summarize"
    async with aiohttp.ClientSession() as http:
        agent = ModelAgent(options, io.StringIO(), http)
        with pytest.raises(tenure.Retry, match="cannot be reached"):
            await agent.summarize(as_run(HandMadeRun(token=5)))
        agent.ledger.close()


async def test_agent_writes_its_history(options: argparse.Namespace) -> None:
    history = io.StringIO()
    agent = DigestAgent(options, history)
    await agent.digest(as_run(HandMadeRun(token=5)))
    agent.ledger.close()
    (line,) = [json.loads(line) for line in history.getvalue().splitlines()]
    assert (line["event"], line["key"], line["token"], line["attempt"]) == ("posted", KEY, 5, 1)
