"""Four programs of release 0.9.0's manual stop under the rules of replay, until the changelog's step is taken."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import tenure
from tenure import testing

from tests.docs.page import block
from tests.docs.snippet import execute
from tests.upgrade.manual import unpack

pytestmark = pytest.mark.gate

# The steps in the changelog of 0.10.0.
STEPS = (
    ("guide/changing-handlers.md", 'name="send", key="invoice",', 'name="send", key="invoice", varies="text",'),
    ("start/tutorial.md", "text: ctx.deps,", 'text: ctx.deps, varies="text",'),
    ("guide/django-and-flask.md", 'key="order_id",', 'key="order_id", varies="to",'),
    ("reference/replay-limits.md", '@tenure.effect(key="url", in_doubt="repeat")', "@tenure.step"),
)
# The step of 0.11.0, without which that program does not start.
NO_STRICT = ("guide/changing-handlers.md", ", strict=True", "")


@pytest.fixture(params=[False, True], ids=["unchanged", "repaired"])
def is_repaired(request, tmp_path, monkeypatch):
    steps = (NO_STRICT, *STEPS) if request.param else (NO_STRICT,)
    monkeypatch.setenv("MANUAL", str(unpack(tmp_path, "0.9.0", steps)))
    return request.param


def cut_out(source, *functions):
    """Return the definitions of these functions, without the imports of a framework."""
    return "\n".join(each for each in source.split("\n\n\n") if any(f"def {name}(" in each for name in functions))


async def run_twice(handler, *payloads):
    """Return the state of the second of two occurrences."""
    with testing.cluster():
        for payload in payloads:
            ended = await asyncio.to_thread(testing.run, handler, payload=payload)
            ended = await ended if asyncio.iscoroutine(ended) else ended
    return ended.state


def test_reworded_reminder(is_repaired, capsys):
    exec(block("guide/changing-handlers.md", "def send_reminder"), {"__name__": __name__})
    ending = ["8 Please pay", "succeeded"] if is_repaired else ["held"]
    assert capsys.readouterr().out.splitlines() == ["7 Pay now", *ending]


async def test_reworded_reply(is_repaired):
    shop = Mock(post=AsyncMock(return_value=Mock(**{"raise_for_status.return_value.text": "sent"})))
    source = cut_out(block("start/tutorial.md", "def reply"), "reply")
    program = await execute(source, tenure=tenure, shop=shop, RunContext=MagicMock())

    async def answer(run):
        await program.reply(SimpleNamespace(deps="mail-1"), run.json()["text"])

    state = await run_twice(answer, {"text": "Sorry"}, {"text": "We apologize"})
    assert (state, shop.post.call_count) == ("succeeded" if is_repaired else "held", 1)


async def test_receipt_after_a_change_of_address(is_repaired):
    orders = [SimpleNamespace(pk=7, email=email) for email in ("ann@old.test", "ann@new.test")]
    names = {"agent": tenure.Agent("shop"), "Order": Mock(**{"objects.get.side_effect": orders}), "send_mail": Mock()}
    source = cut_out(block("guide/django-and-flask.md", "Order.objects.get(pk="), "send_receipt", "receipts")
    program = await execute(source, tenure=tenure, **names)
    state = await run_twice(program.receipts, [7], [7])
    assert (state, program.send_mail.call_count) == ("succeeded" if is_repaired else "held", 1)


async def test_best_effort_sending_with_a_dead_receiver(is_repaired, monkeypatch):
    requested = []

    def urlopen(url, **_):
        requested.append(url)
        if url == "dead":
            raise TimeoutError
        return Mock()

    monkeypatch.setattr("urllib.request.urlopen", urlopen)
    program = await execute(block("reference/replay-limits.md", "def notify_all"))
    ended = await asyncio.to_thread(testing.run, program.notify_all, payload=["ann", "dead", "bob"], attempts=2)
    state, repeated = ("succeeded", []) if is_repaired else ("retrying", ["dead"])
    assert (ended.state, requested) == (state, ["ann", "dead", "bob", *repeated])
