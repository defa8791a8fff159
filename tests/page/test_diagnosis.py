"""The CLI, the dashboard and every kind of notification give the same advice and actions for a cause."""

import asyncio
import json

import pytest
from msgspec.structs import replace
from playwright.async_api import expect

from sidecar.core.extensions.notifications.notifications import FAILED, HELD, NEEDS_REVIEW, Notification
from sidecar.core.kernel.levels import LEVEL
from sidecar.duties.formats import Sender, render
from sidecar.services.diagnoses.notifications import diagnose
from sidecar.services.stories import StoryReader
from sidecar.story.advice import SENTENCES
from tests.cli.jobs.conftest import Terminal
from tests.cli.jobs.test_actions import SCENES, offered, scene
from tests.end_to_end.test_outage import Server
from tests.page.browsing import TOKEN, browser, open_dashboard, server
from tests.page.test_occurrence import cluster, polling_agent
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, machine, trigger
from tests.support.receivers import CHATS
from tests.support.waiting import eventually

__all__ = ["browser", "cluster", "scene", "server"]

READERS = {
    **{f"#format={name}": lambda body, read=read: read(body)[0] for name, read in CHATS.items()},
    "#format=pagerduty&routing_key=k": lambda body: json.loads(body)["payload"]["custom_details"]["details"],
    "#format=alertmanager": lambda body: json.loads(body)[0]["annotations"].get("description", ""),
    "": lambda body: json.loads(body)["text"],
}


@pytest.fixture
def terminal(cluster, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("TENURE_ACTOR", "ann")
    monkeypatch.setattr(Terminal, "address", lambda *_: cluster[0].socket)
    return Terminal(tmp_path, capsys)


def notify(cluster, row, tell=None):
    what = NEEDS_REVIEW if row.held else FAILED if row.ended_wall_ms else HELD
    notification = Notification(
        number=1, target="", what=what, tenant=row.tenant, job=row.job, owner="", runbook_url="", wall_ms=0,
        since_ms=0, due_ms=row.due_wall_ms, sequence=row.sequence, attempt=row.attempt, reason=row.reason,
    )  # fmt: skip
    return diagnose(machine(cluster), tell or StoryReader(cluster[0].runtime).tell, [notification])[0]


def texts(notification):
    for option, read in READERS.items():
        yield read(render([replace(notification, target=f"https://hooks.example/{option}")], Sender(0)).body)


async def test_all_three_agree(scene, cluster, browser, server):
    page = await open_dashboard(browser, server, TOKEN)
    # A restore leaves this cluster, and adds no cause.
    for number, events in enumerate(each[0] for each in SCENES if "restore" not in each[0]):
        scene.name = f"job-{number}"
        await scene.apply()
        for event in events.split():
            await getattr(scene, event)()
        told = await scene.tell()
        row = told.occurrence
        actions = [each for each in offered(told.story) if not each.blocked]
        labels = [each.label for each in actions]

        printed = " ".join((await scene.terminal.paste(f"explain {row.job} {row.due_wall_ms} -o wide")).out.split())
        for text in (told.story.advice, *(each.text.removesuffix(".") for each in actions)):
            assert text in printed, events

        await page.goto(
            f"http://127.0.0.1:{server.port}/#/occurrence/default/{row.job}/{row.due_wall_ms}/{row.sequence}"
        )
        await expect(page.locator("h1")).to_have_text(row.job)
        await expect(page.locator(".advice > p").first).to_have_text(told.story.advice)
        await expect(page.locator(".advice button")).to_have_text([f"{each}…" for each in labels])

        for text in texts(notify(cluster, row)):
            assert f"What to do: {told.story.advice} Actions: {' / '.join(labels)}." in text, events


async def test_sentence_of_every_cause_survives_each_format(scene, cluster):
    await scene.start()
    told = await scene.tell()
    for cause, sentence in SENTENCES.items():
        told.story.cause = cause
        told.story.advice = sentence
        assert all(sentence in text for text in texts(notify(cluster, told.occurrence, lambda _: told)))


async def test_occurrence_that_has_moved_on_gets_no_advice(scene, cluster):
    await scene.start()
    await scene.fail()
    failed = (await scene.tell()).occurrence
    await scene.retry()
    assert not notify(cluster, failed).facts


async def test_delivered_message_has_the_advice(tmp_path):
    receiver = Server()
    async with await asyncio.start_server(receiver.serve, "127.0.0.1", 0) as listener:
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with running_cluster(tmp_path, hooks_allowed=(url,)) as running:
            await eventually(lambda: machine(running).level == LEVEL)
            await apply(running.stubs(), definition("j", on_failure=f"{url}/chat#format=slack"))
            await trigger(running.stubs(), "j")
            agent = await polling_agent(running)
            await agent.fail(await agent.claim("j"), "KeyError", retryable=False)
            await eventually(lambda: receiver.chat, 60)
            assert "\nWhat to do: Fix the cause, then retry. Actions: Retry.\nDetails: tenure " in receiver.chat[0]
