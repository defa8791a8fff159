"""Which recorded loop a loop with other dependencies continues, and what its hold tells an operator."""

import asyncio
import contextlib
import dataclasses
import uuid

import pytest
import tenure
from tenure import testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.dependencies import Dependencies
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind, reraise

from tests.client.durable.support import fail_first, triggered
from tests.end_to_end.operating import command


@dataclasses.dataclass
class Deps:
    customer: object
    extra: object = None


async def answer(deps, act=str, varies=(), name="support"):
    """Return the model's words for a customer, after a tool has acted on them."""
    loop = Loop.start(Framework(), name, ["hello"], deps, state={"deps": deps}, varies=varies)
    with loop.watching():
        words = await loop.turn(IN_LOOP, lambda: f"{deps.customer} {uuid.uuid4()}")
        await loop.tool(IN_LOOP, 0, "send", {"text": words * 9}, Kind.EFFECT, lambda: act(words), reraise)
    return words


@pytest.mark.process
async def test_commands_show_the_advice_for_a_new_field(address):
    sent = []
    varies = []

    async def handler(run):
        await answer(Deps("ann", "pro" if run.attempt > 1 else None), sent.append, varies)
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.doubt()
        for words in (["explain", "-o", "wide"], ["job", "held"]):
            shown = " ".join((await command(*words, job.name, address=address)).split())
            assert "'support' has started a new loop" in shown, shown
            assert 'pass varies="deps.extra" to the adapter' in shown, shown
        varies.append("deps.extra")
        with pytest.raises(tenure.TenureError):
            await job.client.retry_job(job.name)
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert len(sent) == 1


async def test_new_field_continues_a_loop_of_the_last_release(monkeypatch):
    async def choose_own(dependencies, *_):
        return dependencies.subject

    answers = []

    async def handler(run):
        with monkeypatch.context() as patch:
            if run.attempt == 1:
                patch.setattr(Dependencies, "choose_subject", choose_own)
            deps, varies = (Deps("ann"), []) if run.attempt == 1 else (Deps("ann", "pro"), ["deps.extra"])
            answers.append(await answer(deps, varies=varies))
        fail_first(run)

    assert (await testing.run(handler, attempts=2)).state == "succeeded"
    assert answers[0] == answers[1]


async def test_hold_names_no_new_key_of_a_dict():
    async def handler(run):
        await answer(Deps("ann", {f"order_{run.attempt}": 1}))
        fail_first(run)

    error = (await testing.run(handler, attempts=2)).error
    assert "another value of deps.extra." in error
    assert "order_" not in error


async def test_marked_resource_is_no_part_of_the_identity():
    @tenure.resource
    @dataclasses.dataclass
    class Connection:
        id: int

    async def handler(run):
        await answer(Deps("ann", Connection(run.attempt)))
        fail_first(run)

    assert (await testing.run(handler, attempts=2)).state == "succeeded"


@pytest.mark.parametrize("has_failed", [False, True], ids=["next attempt", "after a failure"])
async def test_sub_agent_never_continues_for_another_shared_customer(has_failed):
    """The customer is part of the enclosing loop's state, so it is no input of the sub-agent."""
    pending = [0, 1]
    answers = []

    def reject(_):
        raise tenure.NotDone("closed")

    async def handler(run):
        customers = [{"name": "ann"}, {"name": "bob"}]
        deps = Deps(None, "request")

        async def write_to_all():
            while pending:
                deps.customer = customers[pending.pop(0)]
                with contextlib.suppress(tenure.NotDone):
                    answers.append(await answer(deps, reject if has_failed and pending else str, ["deps.extra"]))
                    has_failed or fail_first(run)

        loop = Loop.start(Framework(), "planner", [], state={"deps": customers})
        await loop.tool(IN_LOOP, 0, "write_to_all", {}, Kind.STEP, write_to_all, reraise)

    ended = await testing.run(handler, attempts=2)
    assert ["bob" in each for each in answers] == [has_failed], ended


async def test_effect_after_a_finished_loop_is_held_with_the_new_field():
    reply = tenure.effect(lambda words: None, name="reply")

    async def handler(run):
        deps = Deps("ann", "pro" if run.attempt > 1 else None)
        loop = Loop.start(Framework(), "support", ["hello"], deps, state={"deps": deps})
        with loop.watching():
            words = await loop.turn(IN_LOOP, lambda: str(uuid.uuid4()))
        await asyncio.to_thread(reply, words)
        fail_first(run)

    assert 'pass varies="deps.extra" to the adapter' in (await testing.run(handler, attempts=2)).error
