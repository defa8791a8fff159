"""When an effect counts as done, not done or in doubt, and when a run that caught an error has not succeeded."""

import asyncio
import contextlib
import subprocess
import sys
import threading

import pytest
import requests
import tenure
from tenure._api.run import state_of

from tests.client.durable.support import fail_first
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
async def test_error_without_proof_of_rejection_holds_occurrence(start, style, mail, act, faults):
    mail.faults = {to: list(answers) for to, answers in faults.items()}
    send = style.effect(lambda to: act(mail, to))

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
    send = style.effect(lambda to: act(mail, to))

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
    send = style.effect(mail.post)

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

    @style.effect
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


@pytest.mark.parametrize("decorated", [True, False])
async def test_no_effect_starts_after_a_kill(start, style, mail, decorated):
    mail.faults = {"ann": ["reset"]}
    looking = threading.Event()
    runs = []

    def find(to):
        looking.set()
        state_of(runs[-1]).cancel_event.wait(60)

    send = style.effect(mail.send, in_doubt=find)

    async def handler(run):
        runs.append(run)
        await (send("ann") if decorated else style.done(run.once("mail", "ann", mail.send, in_doubt=find)))

    async with start(handler) as job:
        await eventually(looking.is_set)
        await job.interrupt()
        await job.reaches("CANCELLED")
    assert mail.received == ["ann"]


@pytest.mark.parametrize("decorated", [True, False])
async def test_effect_is_not_executed_if_run_is_lost_while_it_begins(start, style, mail, monkeypatch, decorated):
    send = style.effect(mail.send)
    runs = []
    begin = tenure._session.records.dedup.begin_record

    async def begin_and_freeze(*args, **options):
        begun = await begin(*args, **options)
        if len(runs) == 1:
            state_of(
                runs[0]
            ).interrupt_cause = "stopped"  # as after a freeze, before anything has cancelled the handler
        return begun

    async def handler(run):
        runs.append(run)
        to = f"attempt-{run.attempt}"
        await (send(to) if decorated else style.done(run.once("mail", to, mail.send)))

    monkeypatch.setattr(tenure.dedup, "begin_record", begin_and_freeze)
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["attempt-2"]


@pytest.mark.parametrize("form", ["step", "effect", "run.step", "run.once"])
async def test_loop_that_catches_shutdown_resumes_in_next_attempt(start, style, mail, form):
    calls = {"step": style.step(mail.send), "effect": style.effect(mail.send)}

    async def handler(run):
        calls["run.step"] = lambda to: style.done(run.step("send", mail.send, to))
        calls["run.once"] = lambda to: style.done(run.once("send", to, mail.send))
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


@pytest.mark.parametrize(
    ("status", "state", "sent"), [(429, "SUCCEEDED", 1), (500, "UNKNOWN", 1), (404, "SUCCEEDED", 0)]
)
async def test_run_once_returns_response_and_checks_its_status(start, style, mail, status, state, sent):
    mail.faults = {"ann": [status]}
    statuses = []

    async def handler(run):
        statuses.append((await style.done(run.once("mail", "ann", mail.post))).status_code)
        fail_first(run)

    async with start(handler) as job:
        await job.reaches(state)
    assert (statuses[0], len(mail.received)) == (status, sent)


async def test_older_call_forms_warn_once_about_decorators(start, style, caplog):
    def fail():
        raise KeyError

    async def handler(run):
        for to in ("ann", "bob", "eve"):
            await style.done(run.step("sample", str, 1))
            await style.done(run.once("email", {}, lambda: to))  # noqa: B023
            with contextlib.suppress(KeyError):
                await style.done(run.once("pay", to, fail))
        fail_first(run)
        await style.done(run.once("new", None, lambda: None))

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    for risk in ("returns the first result", "share one record", "raised KeyError", "started a new effect"):
        assert sum(risk in each and "@tenure." in each for each in caplog.messages) == 1
