"""When an effect counts as done, not done or in doubt, and when a run that caught an error has not succeeded."""

import asyncio
import contextlib
import http.client
import subprocess
import sys
import threading

import pytest
import requests
import tenure
from tenure import testing
from tenure._api.run import state_of
from tenure._session.records import records
from tenure.v1 import job_pb2

from tests.client.durable.support import Log, fail_first, triggered, wait_for_successes
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


def own_error(mail, to):
    if mail.post(to).status_code != 200:
        raise RuntimeError("the mail service has a problem")


def command(mail, to):
    mail.post(to)
    subprocess.run([sys.executable, "-c", "raise SystemExit(28)"], check=True)


def second_service(mail, to):
    mail.send(to)
    mail.send("crm")


def ignores_the_response(mail, to):
    mail.post(to)


@pytest.mark.parametrize(
    ("act", "faults"),
    [
        (lambda mail, to: mail.post(to).json()["message_id"], {}),
        (own_error, {"ann": [504]}),
        (command, {}),
        (second_service, {"crm": [429]}),
        (lambda mail, to: mail.post(to), {"ann": [500]}),
        (lambda mail, to: mail.post(to), {"ann": [503]}),
        (lambda mail, to: mail.send(to), {"ann": [503]}),
        (lambda mail, to: mail.send(to), {"ann": ["reset"]}),
        (ignores_the_response, {"ann": [500]}),
    ],
)
@pytest.mark.parametrize("one_write", [False, True])
async def test_error_without_proof_of_rejection_holds_occurrence(start, style, mail, act, faults, one_write):
    mail.faults = {to: list(answers) for to, answers in faults.items()}
    send = style.effect(lambda to: act(mail, to), one_write=one_write)

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


def states_it(mail, to):
    mail.send("token")
    if mail.post(to).status_code != 200:
        raise tenure.NotDone("the service is busy")


@pytest.mark.parametrize(
    ("act", "fault"),
    [
        (lambda mail, to: mail.post(to), 429),
        (lambda mail, to: mail.post(to), 404),
        (lambda mail, to: mail.post(to), "busy"),
        (lambda mail, to: mail.send(to), 429),
        (states_it, 429),
    ],
)
async def test_provably_rejected_effect_is_retried(start, style, mail, act, fault):
    mail.faults = {"bob": [fault]}
    send = style.effect(lambda to: act(mail, to), one_write=act is not states_it)

    async def handler(run):
        for to in ("ann", "bob", "eve"):
            await send(to)

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 2
    assert [to for to in mail.received if to != "token"] == ["ann", "bob", "eve"]


async def test_swallowed_http_rejection_puts_effect_in_doubt(start, style, mail):
    mail.faults = {"ann": [429]}
    send = style.effect(lambda to: ignores_the_response(mail, to))

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        assert "none of its HTTP requests succeeded" in (await job.settle(happened=False)).error
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


async def test_returned_error_response_raises_and_success_replays(start, style, mail):
    mail.faults = {"bob": [429]}
    seen = []
    send = style.effect(mail.post, one_write=True)

    async def handler(run):
        response = await send("ann")
        response.raise_for_status()
        seen.append(response.json())
        if run.attempt == 1:
            with pytest.raises(requests.HTTPError, match="429"):
                await send("bob")
        fail_first(run)

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).reason == "effects_not_done: 1"
    assert (seen, mail.received) == ([{"id": "to ann"}] * 2, ["ann"])


async def test_not_done_from_nested_call_leaves_outer_effect_in_doubt(start, style, mail):
    @style.effect
    def log(to):
        raise tenure.NotDone

    @style.effect
    async def send(to):
        mail.send(to)
        await log(to)

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        assert (await job.doubt()).name == "send"
    assert mail.received == ["ann"]


async def test_requests_of_an_inner_step_cause_no_doubt(start, style, mail):
    mail.faults = {"ann": [429]}
    draft = style.step(lambda: mail.send("model"))

    @style.effect(one_write=True)
    async def send(to):
        await draft()
        mail.send(to)

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["model", "ann"]


@pytest.mark.parametrize("found", [0, "", "receipt", None])
async def test_in_doubt_lookup_decides_unless_it_returns_none(start, style, mail, found):
    mail.faults = {"ann": ["reset"]}
    results = []
    send = style.effect(mail.send, in_doubt=lambda to: found)

    async def handler(run):
        results.append(await send("ann"))

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert (results, mail.received) == (([found], ["ann"]) if found is not None else (["to ann"], ["ann", "ann"]))


async def test_in_doubt_lookup_step_is_not_replayed(start, style, mail):
    mail.faults = {"ann": [429, "reset"]}
    send = style.effect(mail.send, in_doubt=tenure.step(lambda to: to in mail.received or None))

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 3
    assert mail.received == ["ann"]


async def test_no_effect_starts_after_a_kill(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    looking = threading.Event()
    runs = []

    def find(to):
        looking.set()
        state_of(runs[-1]).cancel_event.wait(60)

    send = style.effect(mail.send, in_doubt=find)

    async def handler(run):
        runs.append(run)
        await send("ann")

    async with start(handler) as job:
        await eventually(looking.is_set)
        await job.interrupt()
        await job.reaches("CANCELLED")
    assert mail.received == ["ann"]


async def test_effect_is_not_executed_if_run_is_lost_while_it_begins(start, style, mail, monkeypatch):
    send = style.effect(mail.send, key=lambda to: "greeting")
    runs = []
    begin = records.begin_record

    async def begin_and_freeze(*args, **options):
        begun = await begin(*args, **options)
        if len(runs) == 1:
            state_of(
                runs[0]
            ).interrupt_cause = "stopped"  # as after a freeze, before anything has cancelled the handler
        return begun

    async def handler(run):
        runs.append(run)
        await send(f"attempt-{run.attempt}")

    monkeypatch.setattr(records, "begin_record", begin_and_freeze)
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["attempt-2"]


@pytest.mark.parametrize("form", ["step", "effect"])
async def test_loop_that_catches_shutdown_resumes_in_next_attempt(start, style, mail, form):
    calls = {"step": style.step(mail.send), "effect": style.effect(mail.send)}

    async def handler(run):
        for to in ("ann", "bob", "eve"):
            if (to, run.attempt) == ("bob", 1):
                state_of(run).cancel("stopped")  # as a shutdown does when its time is over
            with contextlib.suppress(Exception, asyncio.CancelledError):
                await calls[form](to)

    async with start(handler, attempts_max=1) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 2
    assert mail.received == ["ann", "bob", "eve"]


@pytest.mark.parametrize("kind", ["step", "effect"])
async def test_call_that_caught_a_stop_error_is_not_stored(start, style, mail, kind):
    send = style.effect(mail.send)
    runs = []

    async def send_all():
        for to in ("ann", "bob"):
            if (to, len(runs)) == ("bob", 1):
                state_of(runs[0]).interrupt_cause = "stopped"
            with contextlib.suppress(Exception):
                await send(to)

    outer = style.step(send_all) if kind == "step" else style.effect(send_all, in_doubt="repeat")

    async def handler(run):
        runs.append(run)
        await outer()

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


async def test_handler_returning_normally_after_stop_succeeds(start, style, mail):
    send = style.effect(mail.send)

    async def handler(run):
        await send("ann")
        state_of(run).stop = None
        state_of(run).cancel("stopped")

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 1


async def test_loop_continues_past_effect_in_doubt(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    send = style.effect(mail.send)

    async def handler(run):
        for to in ("ann", "bob"):
            with contextlib.suppress(Exception):
                await send(to)

    async with start(handler) as job:
        await job.doubt()
        assert len(await job.client.effects_in_doubt(f"{job.name[:-4]}*")) == 1
        assert await job.client.effects_in_doubt("other-*") == []
        await job.settle(happened=False)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "ann"]


async def test_lost_response_is_held_until_its_result_is_given(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    send = style.effect(mail.send, name="mail")

    async def handler(run):
        return await send("ann")

    async with start(handler, attempts_max=1) as job:
        held = await job.reaches("UNKNOWN")
        assert (held.held, held.reason, held.progress.effects_in_doubt) == (True, "effect_in_doubt", 1)
        doubt = await job.doubt()
        assert (doubt.name, doubt.detail) == ("mail", '{"to": "ann"}')
        with pytest.raises(tenure.InvalidArgument):
            await job.client.settle_effect(doubt, happened=None, reason="the provider does not know")
        await job.settle(happened=True, result="found")
        assert (await job.reaches("SUCCEEDED")).result == b"found"
    assert mail.received == ["ann"]


async def test_progress_lists_each_step_and_effect_once(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    drafts = []
    draft = style.step(lambda to: drafts.append(to) or f"text {len(drafts)}", name="draft")
    send = style.effect(lambda to, text: mail.send(to), name="mail")

    async def handler(run):
        for to in ("ann", "bob"):
            with contextlib.suppress(OSError):
                await send(to, await draft(to))

    async with start(handler) as job:
        held = await job.reaches("UNKNOWN")
        listed = [(each.name, job_pb2.ProgressState.Name(each.state)[15:]) for each in held.progress.entries]
        assert sorted(listed) == [("draft", "DONE"), ("draft", "DONE"), ("mail", "DONE"), ("mail", "IN_DOUBT")]
        await job.settle(happened=False)
        await job.reaches("SUCCEEDED")
    assert (mail.received, drafts) == (["ann", "bob", "ann"], ["ann", "bob"])


async def test_exception_being_handled_causes_no_doubt(start, style):
    @style.effect(one_write=True)
    def alert():
        raise ConnectionRefusedError

    async def handler(run):
        try:
            raise TimeoutError
        except TimeoutError:
            with contextlib.suppress(ConnectionRefusedError):
                await alert()

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")


async def test_effect_may_return_a_closed_response(address, mail):
    statuses = []

    @tenure.effect
    def post(to):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", mail.server.server_port, timeout=30)) as server:
            server.request("POST", f"/{to}")
            with server.getresponse() as response:
                return response

    def handler(run):
        statuses.append(post("ann").status)
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert (statuses, mail.received) == ([200, 200], ["ann"])


async def test_another_name_or_occurrence_is_another_effect(start, style, mail):
    async def handler(run):
        for name in ("mail", "page"):
            await style.effect(mail.send, name=name)("ann")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 2)
    assert mail.received == ["ann"] * 4


@pytest.mark.parametrize("varies", [(), "text"])
async def test_rejected_effect_is_retried_with_new_arguments(start, style, varies):
    tried = []

    @style.effect(key="to", varies=varies)
    def send(to, text):
        tried.append(text)
        if len(tried) == 1:
            raise tenure.NotDone
        return text

    async def handler(run):
        text = await send("ann", f"draft {run.attempt}")
        if run.attempt == 2:
            raise ValueError("a later failure")
        return text

    async with start(handler) as job:
        if not varies:
            await job.settle(happened=True)
        assert (await job.reaches("SUCCEEDED")).result == b"draft 2"
    assert tried == ["draft 1", "draft 2"]


@pytest.mark.parametrize(
    ("in_doubt", "state", "result", "sent"),
    [
        ("raise", "held", None, 1),
        ("repeat", "succeeded", 2, 2),
        (lambda: 7, "succeeded", 7, 1),
        (lambda: None, "succeeded", 2, 2),
    ],
)
async def test_interrupted_effect_is_in_doubt(in_doubt, state, result, sent):
    attempts = Log()

    async def handler(run):
        @tenure.effect(in_doubt=in_doubt)
        async def send():
            attempts.append(run.attempt)
            if run.attempt == 1:
                await run.checkpoint("sent")  # The process dies here.
                await asyncio.Event().wait()
            return run.attempt

        return await send()

    ended = await testing.run(handler, crash_after=1, attempts=2)
    assert (ended.state, len(attempts)) == (state, sent), ended
    if result is None:
        assert isinstance(ended.exception, tenure.RecordUnknown)
        assert "is in doubt" in ended.error and "tenure dedup resolve " in ended.error
    else:
        assert ended.json() == result


async def test_caught_error_of_an_overlong_key_fails_the_run(start, style, mail):
    send = style.effect(lambda order: mail.send("bank"), name="send", key="order")
    caught = []

    async def handler(run):
        state_of(run).message.slash_keys = True  # Only the keys of release 0.1.0 are not shortened.
        try:
            await send("x" * 5_000)
        except tenure.InvalidArgument as error:
            caught.append(error)

    async with start(handler) as job:
        assert "512" in (await job.reaches("FAILED")).error
    assert caught and mail.received == []
