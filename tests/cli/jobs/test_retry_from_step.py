"""An operator drops a bad answer of a model. Real handlers call a model and a mail server that count."""

import contextlib
import json
import shlex
import uuid

import pytest
import tenure

from tests.client.durable.support import OPTIONS, Async, serving, triggered
from tests.client.models.loops.framework import Agent
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

DROP = "--reason bad --yes --from-step"


@pytest.fixture
def start(terminal, style):
    @contextlib.asynccontextmanager
    async def start(handler):
        async with triggered(terminal.address(), style.handler(handler), attempts_max=1) as job:
            await job.reaches("FAILED")
            yield job

    return start


def model(style, mail):
    """Return a step that is paid for in ``mail.received``, and never gives the same answer twice."""

    @style.step(key="topic")
    def ask(topic):
        mail.send(f"paid-{topic}")
        return uuid.uuid4().hex

    return ask


def sent(mail):
    return [each for each in mail.received if not each.startswith("paid-")]


async def test_model_is_asked_again_without_a_hold(terminal, start, style, mail):
    answers = ["{broken", '"fine"']
    plain = style.effect(mail.send)
    keyed = style.effect(mail.send, name="k", key="to")
    ask = model(style, mail)

    @style.step
    def classify():
        mail.send("paid-classify")
        return answers.pop(0)

    @style.step
    async def research():  # It encloses the bad step, and would replay over it.
        return [await ask("inner"), await classify()]

    async def handler(run):
        await ask("greeting")
        await plain("ann")
        await plain("bob")
        await keyed("eve")
        _, answer = await research()
        await ask("later")
        await keyed(json.loads(answer))

    async with start(handler) as job:
        await terminal.paste(f"job retry {job.name} --reason again")
        assert "JSONDecodeError" in (await job.reaches("FAILED")).error
        preview = (await terminal.paste(f"job retry {job.name} --dry-run --from-step classify")).out
        assert "research" in preview and "ask (later)" in preview and "inner" not in preview
        assert "No effect followed" in preview and (await job.occurrence()).progress.steps == 5
        await terminal.paste(f"job retry {job.name} {DROP} classify")
        timeline = (await job.reaches("SUCCEEDED")).steps
        assert [each.cause for each in timeline if each.what == "retried"] == ["", "classify"]
        assert "steps dropped: 3, starting with classify" in (await terminal.paste("audit --json")).out
    assert sent(mail) == ["ann", "bob", "eve", "fine"]
    assert [mail.received.count(f"paid-{each}") for each in ("greeting", "inner", "classify", "later")] == [1, 1, 2, 2]


@pytest.mark.parametrize("form", ["effect", "keyed", "inside"])
async def test_changed_effect_is_held(terminal, start, style, mail, form):
    ask = model(style, mail)
    plain = style.effect(mail.send)
    keyed = style.effect(mail.send, name="k", key="to")

    @style.step
    async def enclosing():
        await keyed("reworded" if mail.received else "original")
        return await ask("text")

    async def handler(run):
        words = await (enclosing() if form == "inside" else ask("text"))
        if form != "inside":
            await (plain if form == "effect" else keyed)(words)
        if run.attempt == 1:
            raise ValueError("a bad answer")

    async with start(handler) as job:
        unconfirmed = await terminal.paste(f"job retry {job.name} --reason bad --from-step 'ask (text)'", status=2)
        assert "--yes" in unconfirmed.err and (await job.reaches("FAILED")).attempt == 1
        assert form == "inside" or sent(mail)[0] in unconfirmed.out.partition("1 effect followed")[2]
        await terminal.paste(f"job retry {job.name} {DROP} 'ask (text)'")
        assert "has not reached" in (await job.settle(happened=True)).error
        await job.reaches("SUCCEEDED")
    assert len(sent(mail)) == 1


async def test_loop_is_held_only_if_effects_followed_the_turn(terminal, start, style, mail):
    agent = Agent(style, lambda _, words: mail.send(words), turns=2)

    async def handler(run):
        await agent.run()
        raise ValueError("a bad answer")

    async with start(handler) as job:
        await terminal.paste(f"job retry {job.name} {DROP} 'support (turn 3)'")
        assert (await job.reaches("FAILED")).attempt == 2 and len(agent.asked) == 4
        done = await terminal.paste(f"job retry {job.name} --json {DROP} 'support (turn 2)'")
        assert [each["name"] for each in json.loads(done.out)["from_step"]["entries"]].count("tool") == 1
        assert "The model was not asked" in (await job.doubt()).error
        assert (len(agent.asked), len(mail.received)) == (4, 2)
        told = (await terminal.paste(f"explain {job.name}")).out
        assert "Ask the model" in told and "--as completed" not in told and "RECORD_UNKNOWN" not in told
        await job.accept_new_path()
        await job.reaches("FAILED")
    assert (len(agent.asked), len(mail.received)) == (6, 3)


async def test_backfill_after_a_drop_repeats_no_effect(terminal, mail):
    ask = model(Async(), mail)
    send = Async().effect(mail.send, key="to")

    async def handler(run):
        words = await ask("text")
        if run.attempt == 1:
            await send(words)
        raise tenure.Permanent("a bad answer")

    backfill = "job backfill yearly 2020-01-01T00:00:00Z 2021-01-01T00:00:00Z --reason outage"
    async with serving(terminal.address(), "yearly", handler) as job:
        await job.client.apply_job("yearly", schedule="0 9 1 6 *", **OPTIONS)
        await terminal.paste(backfill)
        await job.reaches("FAILED")
        await terminal.paste(f"job retry yearly {DROP} ask")
        await job.reaches("FAILED")
        await terminal.paste(backfill)
        await eventually(lambda: job.client.effects_in_doubt("yearly"))
    assert len(sent(mail)) == 1


async def test_wrong_step_gets_choices_that_work(terminal, mail):
    ask = model(Async(), mail)

    async def handler(run):
        await ask("first")
        await run.checkpoint(b"past the first")
        for topic in ("it's --odd", "last"):
            await ask(topic)
        raise tenure.Permanent("a bad answer")

    async with triggered(terminal.address(), handler) as job:
        await job.reaches("FAILED")
        retry = f"job retry {job.name} {DROP}"
        assert "0 stored steps named typo" in (await terminal.paste(f"{retry} typo", status=2)).err
        assert "one occurrence" in (await terminal.paste(f"{retry} ask --all", status=2)).err
        text = (await terminal.paste(f"{retry} ask", status=2)).err
        first, odd, _ = (line.strip().removeprefix("tenure ") for line in text.splitlines() if "--from-step" in line)
        assert "a checkpoint was saved after" in (await terminal.paste(f"{first} --yes", status=1)).err
        key = shlex.split(odd)[shlex.split(odd).index("--from-step") + 1]
        assert "no stored result" in (await terminal.paste(f"{retry} {key}0", status=1)).err
        assert "operator" in (await terminal.paste(f"{retry} {key}", status=1, role="agent")).err
        await terminal.paste(f"{odd} --yes")
        await job.reaches("FAILED")
    assert len(mail.received) == 5


async def test_same_work_answer_does_not_cover_a_later_drop(terminal, start, style, mail):
    names = ["ann", "Ann", "bob"]
    send = style.effect(mail.send, key="to")
    pick = style.step(lambda: names.pop(0), name="pick")

    async def handler(run):
        await send(await pick())
        raise tenure.Permanent("a bad answer")

    async with start(handler) as job:
        await terminal.paste(f"job retry {job.name} {DROP} pick")
        await job.settle(happened=True)
        await job.reaches("FAILED")
        await terminal.paste(f"job retry {job.name} {DROP} pick")
        assert (await job.settle(happened=False)).detail == "bob"
        await job.reaches("FAILED")
    assert mail.received == ["ann", "bob"]


async def test_no_retry_is_advised_after_a_rejection(terminal, style, mail):
    ask = model(style, mail)
    refund = style.effect(mail.send, name="refund", approval=True)

    async def handler(run):
        await refund(await ask("whom"))

    async with triggered(terminal.address(), style.handler(handler)) as job:
        await eventually(lambda: job.client.list_approvals(job.name), 60)
        (request,) = await job.client.list_approvals(job.name)
        await terminal.paste(f"approval reject {request.id} --reason checked")
        await job.reaches("FAILED")
        told = (await terminal.paste(f"explain {job.name}")).out
    assert (
        "nothing needs to be done" in told and "job retry" not in told and "(APPROVAL" not in told.split("\nerror")[1]
    )
