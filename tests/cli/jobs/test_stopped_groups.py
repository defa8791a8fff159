"""The CLI reports stopped groups of triggers, and its printed commands continue them."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path

import pytest

from sidecar.cli.cluster.backup import describe_restored
from sidecar.core.extensions.notifications.notifications import NEEDS_REVIEW, Notification
from sidecar.duties.formats.advice import remedy_lines
from sidecar.services.diagnoses.notifications import diagnose
from sidecar.services.stories import StoryReader
from tests.cli.shell import Shell
from tests.core.jobs.group_world import Tickets
from tests.services.cluster import Cluster, running_cluster
from tests.services.overview.outage import overview_with, stop_groups
from tests.services.work import machine

pytestmark = pytest.mark.process

RETRY = "tenure job retry other/support --all --state held --reason 'the cause is fixed'"


async def run(cluster: Cluster, command: str, status: int = 0) -> str:
    shell = Shell(cluster[0].address, "other")
    line = f"tenure {command} --address {shell.address} --tenant other"
    return " ".join((await asyncio.to_thread(shell.paste, line, status=status)).text.replace("\\\n", "").split())


async def test_failure_is_loud_and_one_command_retries_in_order(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        agent = await stop_groups(cluster, "support", {"it's 7": 3, "b": 1})
        await overview_with(cluster, held=1)
        *_, behind, first = machine(cluster).occurrences("other", "support", None, 10)
        views = {"status --all": 1, "job held": 0, "job show support": 0, f"explain support {first.due_ms}": 0}
        for command, status in views.items():
            text = await run(cluster, command, status)
            assert "2 stopped groups with 2 events waiting behind holds" in text
            assert re.search("failed and (are )?held for review", text)
            assert "support --all --state held" in text
            assert "the model is down" in text or command == "job show support"
            assert not re.search("unknown|Find out", text)
        text = await run(cluster, f"explain support {behind.due_ms}")
        assert f"(sequence {first.sequence}), which is held" in text
        assert "No worker" not in text

        listed = await run(cluster, 'job occurrences support --group "it\'s 7"')
        assert (" group payload " in listed, listed.count("event ")) == (True, 3)
        await run(cluster, "job trigger support --group '' --reason try", status=2)
        await run(cluster, "job trigger support --group b --key k --payload last --reason try")
        assert "2 queued again" in await run(cluster, "job retry support --state held --reason back --yes")
        ran: dict[str, list[bytes]] = {"it's 7": [], "b": []}
        for _ in range(5):
            claimed = await agent.claim("support")
            ran[claimed.group].append(claimed.payload)
            await agent.complete(claimed)
        assert ran == {"it's 7": [b"event 0", b"event 1", b"event 2"], "b": [b"event 0", b"last"]}


async def test_killed_events_are_given_up_singly_and_in_bulk(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await stop_groups(cluster, "support", {"a": 3, "b": 2})
        await run(cluster, "kill support --reason harm")
        text = await run(cluster, "job held")
        assert "End the kill switch first" in text
        assert "is held, and stops it until retried or given up" in await run(cluster, "resume support --reason ok")
        assert "5 would be retried" in await run(cluster, "job retry support --state held --dry-run")

        killed = machine(cluster).occurrences("other", "support", None, 1)[0]
        text = await run(cluster, f"explain support {killed.due_ms}")
        assert "Its group waits" in text
        assert "Find out" not in text
        await run(cluster, f"job resolve support {killed.due_ms} --attempt 0 --as failed --reason old")
        assert "Held among them: 4." in await run(cluster, "job resolve support --all --as failed --reason old --yes")
        assert machine(cluster).count_stopped("other", "support") == (0, 0)


async def test_notification_counts_the_groups(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await stop_groups(cluster, "support", {"secret": 3})
        row = machine(cluster).held("other", 1)[0]
        about = {"job": "support", "due_ms": row.due_ms, "sequence": row.sequence, "attempt": 1}
        sent = Notification(
            number=1,
            target="",
            owner="",
            runbook_url="",
            wall_ms=0,
            since_ms=0,
            tenant="other",
            what=NEEDS_REVIEW,
            **about,
        )
        [diagnosed] = diagnose(machine(cluster), StoryReader(cluster[0].runtime).tell, [sent])
        assert json.loads(diagnosed.facts)["diagnosis"]["advice"].startswith("Fix the cause, then retry.")
        remedy = remedy_lines([diagnosed], str, "`")[0]
        assert "1 stopped group with 2 events" in remedy
        assert RETRY in remedy
        assert b"secret" not in diagnosed.facts


async def test_overview_counts_the_holds_that_it_does_not_sort(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.services.overview.operations.HOLDS_STEP", 2)
    monkeypatch.setattr("sidecar.services.overview.operations.HOLDS_SORTED_MAX", 2)
    async with running_cluster(tmp_path) as cluster:
        await stop_groups(cluster, "support", dict.fromkeys("abcdefg", 1))
        overview = await overview_with(cluster, held=1)
        assert sorted(each.occurrences for each in overview.groups) == [2, 5]
        assert overview.attention[0].text == "7 occurrences held for review"


def test_restore_counts_the_holds_of_its_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", 2)
    world = Tickets("a1 a2 a3 a4 a5 a6 _1 _2")
    world.restore()
    lines = describe_restored(world.machine)
    assert world.machine.has_sweep("t", "j")
    assert any(line.startswith("Held for review: 8 occurrences.") for line in lines)
