"""`Run.once` and `tenure.once`: effects that happen once, in however many attempts."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import tenure
from tenure import testing

from tests.client.timed import connected, working

MAIL = {"to": "ann", "text": "hello"}


class Mails:
    """A mail server, which may die with the process after it has sent a mail."""

    def __init__(self) -> None:
        self.sent: list[str] = []

    async def send(self, to: str, text: str) -> int:
        self.sent.append(f"{to}: {text}")
        return len(self.sent)

    def send_now(self, to: str, text: str) -> int:
        self.sent.append(f"{to}: {text}")
        return len(self.sent)


async def test_the_next_attempt_gets_the_result_of_the_first() -> None:
    mails = Mails()

    async def handler(run: tenure.Run) -> list[int]:
        numbers = [await run.once("mail", {**MAIL, "to": to}, mails.send) for to in ("ann", "bob", "ann")]
        if run.attempt < 3:
            raise ValueError("no connection")
        return numbers

    ended = await testing.run(handler, attempts=3)
    assert (ended.json(), mails.sent) == ([1, 2, 1], ["ann: hello", "bob: hello"])


def test_once_replays_result_in_sync_handler() -> None:
    mails = Mails()

    def handler(run: tenure.SyncRun) -> int:
        number: int = run.once("mail", MAIL, mails.send_now)
        if run.attempt < 2:
            raise ValueError("no connection")
        return number

    assert (testing.run(handler, attempts=2).json(), mails.sent) == (1, ["ann: hello"])


async def test_failed_effect_is_retried_with_new_arguments_under_key() -> None:
    tried: list[str] = []

    async def handler(run: tenure.Run) -> str:
        def send(text: str) -> str:
            tried.append(text)
            if run.attempt == 1:
                raise ConnectionRefusedError("refused")
            return text

        text: str = await run.once("mail", [f"by a model, {run.attempt}"], send, key="ann")
        if run.attempt == 2:
            raise ValueError("no connection")
        return text

    assert (await testing.run(handler, attempts=3)).result == b"by a model, 2"
    assert tried == ["by a model, 1", "by a model, 2"]


def find(found: int | None) -> Any:
    async def look(to: str, text: str) -> int | None:
        return found

    return look


@pytest.mark.gate
@pytest.mark.parametrize(
    ("in_doubt", "state", "result", "sent"),
    [
        ("raise", "held", None, 1),
        ("repeat", "succeeded", 2, 2),
        (find(7), "succeeded", 7, 1),
        (find(None), "succeeded", 2, 2),
    ],
)
async def test_interrupted_effect_is_in_doubt(in_doubt: Any, state: str, result: int | None, sent: int) -> None:
    mails = Mails()

    async def handler(run: tenure.Run) -> int:
        async def send(to: str, text: str) -> int:
            number = await mails.send(to, text)
            if run.attempt == 1:
                await run.checkpoint("sent")  # here the process dies
                await asyncio.Event().wait()
            return number

        number: int = await run.once("mail", MAIL, send, in_doubt=in_doubt)
        return number

    ended = await testing.run(handler, crash_after=1, attempts=2)
    assert (ended.state, len(mails.sent)) == (state, sent), ended
    if result is None:
        assert isinstance(ended.exception, tenure.RecordUnknown)
        assert "mail is in doubt" in ended.error and "tenure dedup resolve " in ended.error
    else:
        assert ended.json() == result


async def test_once_decorator_deduplicates_tool_calls() -> None:
    refunded: list[int] = []

    @tenure.once
    async def refund(order: int, reason: str = "") -> str:
        """Gives the money back."""
        refunded.append(order)
        return f"order {order} is refunded"

    @tenure.once(key=lambda order, text: str(order))
    def tell(order: int, text: str) -> str:
        refunded.append(-order)
        return text

    async def handler(run: tenure.Run) -> list[str]:
        told = [await refund(7), await refund(order=7), await refund(8), tell(7, f"attempt {run.attempt}")]
        if run.attempt == 1:
            raise ValueError("the model has failed")
        return told

    ended = await testing.run(handler, attempts=2)
    assert ended.json() == [*["order 7 is refunded"] * 2, "order 8 is refunded", "attempt 1"], ended
    assert refunded == [7, 8, -7] and refund.__doc__ == "Gives the money back."
    with pytest.raises(RuntimeError, match="called outside a run"):
        await refund(9)


async def test_invalid_once_arguments_are_rejected() -> None:
    async def handler(run: tenure.Run) -> None:
        with pytest.raises(tenure.InvalidArgument, match="in_doubt must be"):
            await run.once("mail", MAIL, print, in_doubt="maybe")  # type: ignore[arg-type]
        with pytest.raises(tenure.UnsupportedType, match="does not take"):
            await run.once("mail", MAIL, lambda one, two: None)

    assert (await testing.run(handler)).state == "succeeded"


async def test_another_name_or_due_time_is_another_effect(server, clock):
    sent = []
    async with connected(server, clock) as client:

        @client.job("digest")
        async def handler(run):
            for name in ("mail", "page"):
                await run.once(name, "ann", sent.append)

        async with working(client, server):
            for key, count in (("monday", 2), ("monday", 2), ("tuesday", 4)):
                await server.until_reported(server.assign(client.session_id, idempotency_key=key))
                assert len(sent) == count
