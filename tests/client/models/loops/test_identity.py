"""The keys under which release 0.4.0 stores decorated calls and agent loops.

An occurrence continues across a deploy only if the new client derives the same keys. Otherwise it repeats its steps,
and its effects are held or repeated. Never change a recorded value. test_vectors.py has the keys of all clients.
"""

import dataclasses
import enum
import json
import re
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from uuid import UUID

import pytest
import tenure
from tenure import testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._jobs.active_run import ActiveRun
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind

RECORDED = Path(__file__).parent / "testdata" / "keys_0_4.json"
DUE = datetime(2030, 1, 2, tzinfo=UTC)
# These steps describe a loop. An older release ignores them.
ADDED = re.compile(r"loop-first-\w+-\d+|loop-\w+-0-dependencies-\w+")


async def list_keys(work):
    """Run ``work`` in a handler, and return the suffixes of the keys that it uses, in order."""

    async def handler(run):
        await work()

    with mock.patch.object(ActiveRun, "key", autospec=True, side_effect=ActiveRun.key) as key:
        ended = await testing.run(handler, due=DUE)
    assert ended.state == "succeeded", ended
    return [each for each in dict.fromkeys(call.args[1] for call in key.call_args_list) if not ADDED.fullmatch(each)]


def read_keys(case):
    return json.loads(RECORDED.read_text())[case]


class Plan(enum.Enum):
    PAID = "paid"


@dataclasses.dataclass
class Customer:
    name: str
    plan: Plan = Plan.PAID

    @tenure.effect
    async def bill(self, amount): ...


class Reseller(Customer):
    pass


class Context:
    pass


@tenure.step
async def draft(to, tone="kind", **more): ...


@tenure.effect
async def email(to, text=""): ...


@tenure.effect(key=lambda order, text: {"order": order})
async def refund(order, text): ...


@tenure.step
async def prepare(to):
    await draft(to)
    await email(to)


@tenure.step
async def delegate():
    await run_loop()


async def respond():
    return "done"


async def run_loop(data=None, key=None, kind=Kind.EFFECT, tool=respond):
    loop = Loop.start(Framework(contexts=(Context,)), "support", ["hello", "hello", "order 2"], data, key)
    await loop.turn(IN_LOOP, respond, "Help. It is 2030-01-02T03:04:05.")
    await loop.tool(IN_LOOP, 0, "notify", {"to": "ann"}, kind, tool, repr)
    await loop.turn(IN_LOOP, respond)


async def run_two_loops():
    await run_loop()
    await run_loop()


async def email_with_context():
    await email(Context())


CASES = {
    "default argument": lambda: draft("ann", tone="kind"),
    "keyword arguments": lambda: draft(tone="brief", to="ann", b=1, a=2),
    "typed arguments": lambda: email([Customer("ann"), UUID(int=1), Decimal("1.50"), date(2030, 1, 2)]),
    "method": lambda: Customer("ann").bill(5),
    "method of a subclass": lambda: Reseller("ann").bill(5),
    "key function": lambda: refund(2, "sorry"),
    "nested calls": lambda: prepare("ann"),
    "two equal loops": run_two_loops,
    "loop with data": lambda: run_loop({"for": Customer("ann"), "now": DUE, "shop": SimpleNamespace(id=1, calls=2)}),
    "loop with a key": lambda: run_loop(key="ticket-7"),
    "loop in a step": delegate,
    "read-only tool": lambda: run_loop(kind=Kind.STEP),
    "decorated tool": lambda: run_loop(kind=Kind.DECORATED, tool=email_with_context),
}


@pytest.mark.gate
@pytest.mark.parametrize("case", CASES)
async def test_keys_equal_those_of_the_release(case):
    assert await list_keys(CASES[case]) == read_keys(case)
