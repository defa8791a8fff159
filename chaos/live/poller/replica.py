"""Runs the guide's poller with a short TTL, and records what it asks of the inbox and of Tenure."""

from __future__ import annotations

import asyncio
import functools
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import tenure

from chaos.history import PollerAction, PollerStep, Writer
from chaos.live import mutants

PROGRAM = Path(__file__).with_name("program.py")
PAGE_SIZE = 100
ANSWER_S = 0.03
SLOW_ANSWER_S = 4.0
SLOW_MESSAGES = (450, 451, 452, 950, 951, 952)  # They occupy all three replicas, so that the queue fills.
GAP_S = 0.6


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    ttl_ms: int
    inbox: str  # the path of a file with one byte for each message that has arrived: 1 if it is marked, or else 0
    history: str
    started_us: int


class RecordingAgent(tenure.Agent):
    def __init__(self, settings: Settings) -> None:
        super().__init__(settings.name, ttl_ms=settings.ttl_ms)
        self._inbox = Path(settings.inbox)
        self._history = Writer(Path(settings.history), settings.started_us)
        self._token = 0
        self._current_message = 0

    def _record(self, action: PollerAction, message: int, occurrence: int = 0) -> None:
        token = 0 if action == "ran" else self._token
        step = PollerStep(
            client=self.name, at_us=self._history.now_us(), action=action, message=message, token=token,
            occurrence=occurrence,
        )  # fmt: skip
        self._history.write(step)

    async def _widen_gap(self, message: int) -> None:
        """Delay the second call for a marked message, so that a fault falls between its trigger and its checkpoint."""
        if message == self._current_message and self._inbox.read_bytes()[message - 1]:
            await asyncio.sleep(GAP_S)
        self._current_message = message

    async def fetch_messages(self, after: int) -> list[dict[str, int]]:
        self._record("fetched", after)
        return [{"id": number + 1} for number in range(after, self._inbox.stat().st_size)[:PAGE_SIZE]]

    async def trigger_job(self, name: str, **options: Any) -> tenure.OccurrenceInfo:
        message = options["payload"]["id"]
        await self._widen_gap(message)
        try:
            occurrence = await super().trigger_job(name, **options)
        except tenure.LimitReached:
            self._record("rejected", message)
            raise
        self._record("triggered", message, occurrence.sequence)
        return occurrence

    def job(self, *arguments: Any, **options: Any) -> Any:
        return _decorate_around(super().job(*arguments, **options), self._handle)

    def leader(self, *arguments: Any, **options: Any) -> Any:
        return _decorate_around(super().leader(*arguments, **options), self._lead)

    async def _handle(self, function: Callable[..., Awaitable[None]], run: tenure.Run) -> None:
        self._record("ran", run.json()["id"], run.sequence)
        await function(run)

    async def _lead(self, function: Callable[..., Awaitable[None]], lease: tenure.Lease) -> None:
        store = lease.checkpoint

        async def checkpoint(_: tenure.Lease, offset: int) -> None:
            await self._widen_gap(offset)
            await store(offset)
            self._record("stored", offset)

        self._token = lease.token
        with mock.patch.object(tenure.Lease, "checkpoint", checkpoint):
            await function(lease)


def _decorate_around(register: Callable[..., object], around: Callable[..., Awaitable[None]]) -> Callable[..., object]:
    return lambda function: register(functools.partial(around, function))


async def _answer(message: dict[str, int]) -> None:
    await asyncio.sleep(SLOW_ANSWER_S if message["id"] in SLOW_MESSAGES else ANSWER_S)


def main(settings: Settings) -> None:
    mutants.apply_selected("replica")
    source = PROGRAM.read_text()
    for old, new in mutants.POLLER_EDITS.items():
        assert old in source, f"the mutant is outdated: the poller has no {old!r}"
        source = source.replace(old, new)
    agent = RecordingAgent(settings)
    program: dict[str, Any] = {"__name__": "poller"}
    with mock.patch.object(tenure, "Agent", lambda name: agent):
        exec(compile(source, PROGRAM, "exec"), program)
    program.update(fetch_messages=agent.fetch_messages, answer=_answer)
    agent.run()


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Settings))
