"""An effect is repeated only on its author's word. ``one_write`` is such a word."""

import contextlib
import dataclasses
import sys

import pytest
import requests
import tenure
from tenure._jobs.views import current

from tests.client.durable.failing_effects import REMEDY, ChatError, chat, post, post_with_retry, request, run
from tests.client.durable.support import asked
from tests.client.failing_servers import Http, serving
from tests.client.models.loops.framework import Agent, TryAgain, as_tool


async def run_effect(style, send, script, **options):
    """Return how the job ends, and the number of requests."""

    @style.effect(**options)
    def act():
        return send(server)

    async def work():
        await act()

    with serving(Http, *script) as server:
        return (await run(style, work)).state, server.requests


@pytest.mark.gate
@pytest.mark.parametrize("send", [post, request, chat])
async def test_rejection_of_the_only_write_is_retried(style, send):
    assert await run_effect(style, send, ["429", "200"], one_write=True) == ("succeeded", 2)


@pytest.mark.gate
@pytest.mark.parametrize("send", [post, request, chat])
async def test_rejection_without_one_write_names_the_remedy(style, send, caplog):
    assert await run_effect(style, send, ["429", "200"]) == ("held", 1)
    assert f"{REMEDY}True" in caplog.text


@pytest.mark.gate
@pytest.mark.parametrize(
    ("send", "script"),
    [
        (chat, ["502"]),
        (chat, ["reset"]),
        (lambda server: chat(server, "GET"), ["403"]),
        (lambda server: 1 / 0, []),
        (lambda server: [chat(server), chat(server)], ["200", "429"]),
        (lambda server: request(server).status_code, ["429"]),
        (post_with_retry, ["reset", "429"]),
    ],
    ids=["502", "lost reply", "only a read", "no request", "untrue", "ignored", "rejected retry"],
)
async def test_one_write_proves_nothing_else(style, send, script):
    assert await run_effect(style, send, script, one_write=True) == ("held", len(script))


async def test_timeout_after_a_rejection_stays_in_doubt(style):
    def send(server):
        request(server)
        raise TimeoutError

    assert await run_effect(style, send, ["429"], one_write=True) == ("held", 1)


async def test_frozen_exception_is_still_judged(style):
    @dataclasses.dataclass(frozen=True)
    class Frozen(Exception):
        pass

    def send(server):
        request(server)
        raise Frozen

    assert await run_effect(style, send, ["429"]) == ("held", 1)


@pytest.mark.gate
@pytest.mark.parametrize("in_doubt", ["repeat", lambda: None])
@pytest.mark.parametrize(("send", "fault"), [(post, "429"), (post, "reset"), (post_with_retry, "reset")])
async def test_repeat_and_lookup_keep_their_meaning(style, in_doubt, send, fault):
    assert await run_effect(style, send, [fault, "200"], in_doubt=in_doubt) == ("succeeded", 2)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("fault", "options", "state"),
    [
        ("reset", {}, "held"),
        ("502", {}, "held"),
        ("429", {}, "succeeded"),
        ("reset", {"headers": {"Idempotency-Key": "7"}}, "succeeded"),
        ("reset", {"method": "PUT"}, "succeeded"),
    ],
)
async def test_retry_that_may_duplicate_is_held(style, fault, options, state):
    def send(server):
        post_with_retry(server, **options)

    assert await run_effect(style, send, [fault, "200"], one_write=True) == (state, 2)


@pytest.mark.gate
@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("is_enclosed", [False, True])
async def test_not_done_speaks_only_for_its_own_effect(style, is_wrapped, is_enclosed):
    @style.effect
    def inner():
        if is_wrapped:
            raise ChatError from tenure.NotDone()
        raise tenure.NotDone

    @style.effect
    async def outer():
        await inner()

    ended = await run(style, outer if is_enclosed else inner)
    assert (ended.state, ended.in_doubt) == (("held", ("outer",)) if is_enclosed else ("retrying", ()))


@pytest.mark.gate
@pytest.mark.parametrize("approval", [False, True])
@pytest.mark.parametrize("form", ["effect", "one_write", "step"])
async def test_enclosing_effect_needs_its_own_word(style, form, approval, caplog):
    starts = []

    @style.effect(one_write=True, approval=approval)
    def inner():
        post(server)

    async def outer():
        starts.append(1)
        await inner()

    work = style.step(outer) if form == "step" else style.effect(outer, one_write=form == "one_write")
    with serving(Http, "200" if approval else "429", "200") as server:
        ended = await run(style, work)
    if form == "effect":
        assert (ended.state, ended.in_doubt, starts) == ("held", ("outer",), [1])
        assert "make it a @tenure.step" in caplog.text
    else:
        assert (ended.state, server.requests) == ("succeeded", 1 if approval else 2)


@pytest.mark.parametrize("one_write", [False, True])
async def test_caught_rejection_succeeds_only_with_one_write(style, one_write):
    notes = []

    @style.effect(key="user", scope="job", one_write=one_write)
    def greet(user):
        chat(server)

    async def work():
        for user in range(3):
            try:
                await greet(user)
            except ChatError as error:
                notes.extend(getattr(error, "__notes__", ()))

    with serving(Http, "200", "403", "200") as server:
        assert (await run(style, work)).state == ("succeeded" if one_write else "held")
    assert (server.requests, REMEDY in str(notes)) == (3, not one_write)


@pytest.mark.gate
@pytest.mark.parametrize(("one_write", "doubts"), [(False, ("act",)), (True, ())])
async def test_deferral_after_a_rejection_needs_one_write(style, one_write, doubts):
    @style.effect(one_write=one_write)
    def act():
        raise tenure.NotNow(after=request(server))

    with serving(Http, "429") as server:
        assert (await run(style, act)).in_doubt == doubts


@pytest.mark.gate
@pytest.mark.parametrize("is_decorated", [False, True])
@pytest.mark.parametrize(("script", "state"), [(["429"], "succeeded"), (["reset", "200"], "held")])
async def test_answer_counts_unless_it_hides_a_duplicate(style, is_decorated, script, state):
    def tool(_, words):
        with contextlib.suppress(requests.HTTPError):
            post_with_retry(server)
        raise TryAgain

    agent = Agent(style, as_tool(style, style.effect(tool)) if is_decorated else tool)
    with serving(Http, *script) as server:
        assert ((await run(style, agent.run)).state, server.requests) == (state, 2)


@pytest.mark.process
async def test_commands_work_inside_and_outside_effects(style):
    async def command():
        return (await style.done(current.get().command([sys.executable, "-c", ""]))).returncode

    async def work():
        return [await command(), await style.effect(command)()]

    assert (await run(style, work)).json() == [0, 0]


@pytest.mark.parametrize("value", ["yes", 1, None, ["send"]])
def test_one_write_must_be_a_flag(value):
    with pytest.raises(tenure.InvalidArgument, match="one_write must be True or False"):
        tenure.effect(one_write=value)
    with pytest.raises(tenure.InvalidArgument, match="one_write must be True or False"):
        tenure.Agent("shop").idempotent(key=str, one_write=value)(post)


@pytest.mark.process
@pytest.mark.parametrize("defers", [False, True])
async def test_operator_reads_the_remedy_and_settles_once(start, style, defers):
    @style.effect
    def greet():
        chat(server)

    async def handler(run):
        try:
            await greet()
        except ChatError as error:
            raise (tenure.NotNow if defers else tenure.Retry)(after=0.01) from error

    with serving(Http, "429", "200") as server:
        async with start(handler) as job:
            assert REMEDY in (await job.doubt()).error
            assert server.requests == 1
            await job.settle(happened=False)
            await job.reaches("SUCCEEDED")
    assert server.requests == 2


@pytest.mark.process
@pytest.mark.parametrize("approves_last", [False, True])
async def test_effect_around_approvals_is_held_only_once(start, style, mail, approves_last):
    pay = style.effect(mail.send, approval=True, one_write=True)

    @style.effect
    async def pay_both():
        await pay("ann")
        await pay("bob")

    async def handler(run):
        with contextlib.suppress(tenure.ApprovalRejected):
            await pay_both()

    async with start(handler) as job:
        assert REMEDY in (await job.settle(happened=False)).error
        for approve in (True, approves_last):
            (waiting,) = await asked(job)
            await job.client.decide_approval(waiting, approve=approve, reason="checked")
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"][: 1 + approves_last]
