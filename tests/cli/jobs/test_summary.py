"""``tenure explain`` fits a screen, and still has the facts and a command that works."""

from contextlib import suppress

import pytest
import requests
import tenure
from tenure.v1 import job_pb2, story_pb2

from sidecar.dev.ports import free_ports
from tests.cli.jobs.test_actions import scene as scene
from tests.cli.jobs.test_explain import explain, printed
from tests.cli.jobs.test_on_call import play
from tests.client.durable.support import triggered
from tests.support.bad_night import ORDERS, SUMMARIES, bad_night

pytestmark = pytest.mark.process

# An order of each kind, what its explanation must say, and its most words.
BAD_NIGHT = [
    (ORDERS["payments"][0], "Gateway Timeout", 160),
    (ORDERS["mail"][0], "Attempt 2, shop on host-n1", 160),
    (ORDERS["carrier"][0], "booked by host-n3", 180),
    (ORDERS["crm"][0], "in find_customer", 90),
    (SUMMARIES[-1], "models has $0 left", 50),
    (SUMMARIES[0], "succeeded", 25),
]


def assert_fits(text, words_max):
    assert text.count("\n") <= 24 and len(text.split()) <= words_max, text


@pytest.mark.slow
async def test_bad_night_stays_within_its_words(terminal, tmp_path_factory, monkeypatch):
    async with bad_night(tmp_path_factory.mktemp("n"), free_ports(1)[0]) as night:
        monkeypatch.setenv("TENURE_ADDRESS", night.nodes["n1"].address)
        monkeypatch.setattr(terminal, "address", lambda _: night.nodes["n1"].address)
        for order, fact, words_max in BAD_NIGHT:
            request = job_pb2.ListOccurrencesRequest(tenant="default", trigger_key=f"order-{order}")
            (row,) = (await night.stubs.job.ListOccurrences(request, timeout=30)).occurrences
            text = (await terminal.paste(f"explain {row.job} {row.due_wall_ms}")).out
            assert_fits(text, words_max)
            assert fact in text and (fact == "succeeded" or f"order={order}" in text.splitlines()[1])
            assert all(len(line) <= 100 for line in text.splitlines() if line.startswith("tenure "))


async def test_nine_attempts_of_a_long_loop_are_counted(terminal):
    @tenure.step(name="turn")
    def turn(number):
        if number == 30:
            raise OSError("too many requests")

    async with triggered(terminal.address(), lambda run: [turn(n) for n in range(31)], attempts_max=9) as job:
        await job.reaches("FAILED")
        text = await explain(terminal, job)
        wide = (await terminal.paste(f"explain {job.name} -o wide")).out
    assert_fits(text, 110)
    assert text.count("too many requests") == 1 and "Failed 9 times" in text and "30 x turn" in text
    assert wide.count("Attempt ") == 9 and "Traceback (most recent call last)" in wide


async def test_running_attempt_says_what_it_waits_for(terminal, scene):
    async def report(names, kind, state, first):
        calls = [
            job_pb2.Call(number=number, name=name, kind=f"CALL_KIND_{kind}", state=f"CALL_STATE_{state}")
            for number, name in enumerate(names, first)
        ]
        await scene.send(job_pb2.ReportCallsRequest(**scene.worker._named(scene.run), calls=calls))

    await scene.start()
    await report(["limit earlier"], "WAIT", "RUNNING", 1)
    await play(scene, "defer claim")
    waits = ["limit openai"] * 400 + ["budget"] * 90 + [f"limit host-{n}" for n in range(10)] + ["steps"]
    await report(["ask"] * 500, "STEP", "RUNNING", 1)
    await report(waits, "WAIT", "RUNNING", 501)
    text = await explain(terminal, scene)
    assert_fits(text, 150)
    assert "running: 500 x ask\n" in text
    for shown in (" ".join(text.split()), (await scene.tell()).story.explanation):
        assert "400 calls wait for the limit openai" in shown and "90 calls wait for budget" in shown
        assert "9 calls wait for something else" in shown and "waits for its own steps" in shown

    await report(waits, "WAIT", "DONE", 501)
    assert "wait" not in (await scene.tell()).story.explanation


async def test_outage_has_no_traceback(terminal, scene):
    await scene.start()
    call = job_pb2.Call(number=1, kind="CALL_KIND_MODEL", state="CALL_STATE_FAILED", name="triage", fatal=True)
    call.traceback = '  File "/srv/shop.py", line 1, in answer\nOSError: down'
    await scene.send(job_pb2.ReportCallsRequest(**scene.worker._named(scene.run), calls=[call]))
    await scene.defer()
    text = await explain(terminal, scene)
    assert_fits(text, 90)
    assert text.count("busy") == 1 and "shop.py" not in text
    story = (await scene.tell()).story
    assert story.failed_call.traceback and not story.short_traceback


@pytest.mark.parametrize(
    ("events", "kind"),
    [
        ("fail", "failed"),
        ("doubt complete", "held for review"),
        ("ask", "waiting"),
        ("reject complete", "not known to be done"),
    ],
)
async def test_later_success_points_to_unsettled_work(terminal, scene, events, kind):
    await play(scene, f"start {events} start complete")
    text = await explain(terminal, scene)
    assert text.splitlines()[0].endswith("succeeded, but earlier work is unsettled") and f"{kind}. Start" in text
    assert kind in (await terminal.paste(printed(text, "explain"))).out.splitlines()[0]


async def test_short_key_settles_only_its_own_call_and_attempt(terminal, scene):
    await play(scene, "start doubt complete")
    other = scene.row
    await play(scene, "start doubt complete")
    command = printed(await explain(terminal, scene), "--as retry")
    assert scene.key not in command
    await terminal.paste(f"{command} --tenant acme", status=1)
    assert scene.key in (await terminal.paste(command)).out
    await play(scene, "claim doubt complete")
    await terminal.paste(command, status=1)
    for row in (scene.row, other):
        scene.row = row
        assert (await scene.tell()).story.cause == story_pb2.CAUSE_EFFECT_IN_DOUBT


async def test_rejected_closure_is_not_shown_as_done(terminal, mail):
    def sender(to):
        return tenure.effect(lambda: mail.send(to), name="send")

    async with triggered(terminal.address(), lambda run: [sender(to)() for to in ("a", "b")], attempts_max=1) as job:
        await job.reaches("FAILED")
        text = await explain(terminal, job)
    assert "was not called" in text and "done: send; failed: send" in text


async def test_caught_500_is_not_called_undone(terminal, mail):
    send = tenure.effect(mail.send, key="to", in_doubt="repeat")
    mail.faults["ann"] = [500]

    def handler(run):
        with suppress(requests.HTTPError):
            send("ann")

    async with triggered(terminal.address(), handler, attempts_max=1) as job:
        await job.reaches("FAILED")
        text = await explain(terminal, job)
    assert "500" in text and "not done" not in text and "undone" not in text
