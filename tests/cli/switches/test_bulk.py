"""Patterns and filters, for the switch commands and for ``job ls``, ``job delete`` and ``job backfill``."""

from __future__ import annotations

import asyncio
import json

import pytest
import tenure

from tests.cli.agent import agent
from tests.cli.console import Console
from tests.cli.shell import Output, Shell
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

DIGESTS = [f"digest-{number:02}" for number in range(40)]


def test_a_pattern_pauses_and_resumes_only_the_matching_jobs(console: Console) -> None:
    console.apply(*DIGESTS, "report")
    console.tenure("job trigger digest-07 --payload x --reason order")
    preview = console.tenure("pause 'digest-*' --dry-run")
    assert "40 jobs to pause\n  digest-00\n" in preview.text and "and 35 more" in preview.text
    assert console.switches() == {}

    paused = console.tenure("pause 'digest-*'")
    for text in ("40 jobs paused", "1 occurrence stays queued", "created later are not covered"):
        assert text in paused.text
    assert console.switches() == dict.fromkeys(DIGESTS, "pause")

    assert "add --yes" in console.paste(paused.command("resume"), status=2).text
    assert len(console.switches()) == 40
    resumed = console.paste(f"{paused.command('resume')} --yes")
    assert "40 jobs resumed" in resumed.text and "1 queued occurrence continues" in resumed.text
    assert console.switches() == {}


async def test_resume_counts_queued_occurrences_even_if_they_start_at_once(console: Console) -> None:
    async def run(arguments: str) -> Output:
        return await asyncio.to_thread(console.tenure, arguments)

    async def has_worker() -> bool:
        return bool((await run("job ls --json")).json()[0].get("workers"))

    await asyncio.to_thread(console.apply, "digest")
    for number in range(3):
        await run(f"job trigger digest --payload {number} --reason order")
    await run("pause digest")
    async with tenure.connect(console.address, tenant=console.tenant) as client:
        client.job("digest", owner="team-a", runbook_url="https://example.org/runbook")(print)
        work = asyncio.create_task(client.work())
        await eventually(has_worker)
        resumed = await run("resume 'dig*' --reason fixed --yes")
        client.stop_work()
        await work
    assert "3 queued occurrences continue" in resumed.text


def test_pause_by_pattern_never_shortens_or_weakens_existing_switch(console: Console) -> None:
    console.apply("a-free", "a-killed", "a-killed-briefly", "a-paused")
    console.tenure("kill a-killed")
    console.tenure("kill a-killed-briefly --for 1h")
    console.tenure("pause a-paused --reason unpaid")
    result = console.tenure("pause 'a-*' --for 2h --json", status=1).json()
    assert [each["job"] for each in result["changed"]] == ["a-free"]
    assert [each["job"] for each in result["unchanged"]] == ["a-killed", "a-paused"]
    assert [(each["job"], each["reason"]) for each in result["failed"]] == [("a-killed-briefly", "SWITCH_STRONGER")]
    assert ": unpaid" in console.tenure("resume 'a-*' --dry-run").text


def test_switch_quota_is_checked_before_any_switch_is_set(console: Console) -> None:
    console.apply("a", "b", "c")
    console.tenure(f"tenant share {console.tenant} switches=2 --reason test")
    for options in ("--dry-run", ""):
        rejected = console.tenure(f"kill '*' {options}", status=1)
        assert "3 are needed, but the limit leaves only 2" in rejected.text
    assert console.switches() == {}
    console.tenure("drain '[ab]'")
    console.tenure("kill '[ab]'")  # a replacement needs no capacity
    assert console.switches() == {"a": "kill", "b": "kill"}


def test_a_kill_by_pattern_reports_runs_that_have_not_ended(console: Console) -> None:
    console.apply("a-1", "a-2", interrupt_grace="10m")
    for job in ("a-1", "a-2"):
        console.tenure(f"job trigger {job} --reason order")

    async def kill_during_a_run() -> tuple[str, Output]:
        async with agent(console.address, tenant=console.tenant) as worker:
            run = await worker.claim("a-1")
            return run.run_id, Shell(console.address, console.tenant).tenure("kill 'a-*' --wait-max 0.1", status=3)

    run_id, killed = asyncio.run(kill_during_a_run())
    for text in ("2 jobs killed", "1 waiting occurrence was cancelled", "1 run not ended yet", run_id):
        assert text in killed.text


def test_filters_select_by_failure_label_and_owner(console: Console) -> None:
    console.apply("a-eu", "b-eu", labels={"plan": "free"})
    console.apply("a-us", owner="team-b")
    console.tenure("job trigger b-eu --reason order")

    async def fail() -> None:
        async with agent(console.address, tenant=console.tenant) as worker:
            await worker.fail(await worker.claim("b-eu"), "the provider is down", retryable=False)

    asyncio.run(fail())
    assert console.names("a") == ["a-eu", "a-us"]
    assert console.names("'*-eu'") == console.names("--label plan=free") == ["a-eu", "b-eu"]
    first, notice = map(json.loads, console.tenure("job ls '*-eu' --limit 1 --json").text.splitlines())
    assert [job["name"] for job in first] == console.names("a --label plan=free") == ["a-eu"] and "truncated" in notice
    assert console.names("--owner team-b") == ["a-us"]
    assert console.names("--failed-since 2h") == ["b-eu"]
    assert console.names("--failed-since 2099-01-01T00:00:00Z") == []
    paused = console.tenure("pause '*' --failed-since 2h")
    assert console.switches() == {"b-eu": "pause"}
    console.tenure("pause a-us")
    console.paste(f"{paused.command('resume')} --yes")
    assert console.switches() == {"a-us": "pause"}


def test_no_match_and_wrong_options_are_errors(console: Console) -> None:
    console.apply("a")
    for command in ("pause", "drain", "kill", "job ls", "job delete --reason x"):
        assert "no job matches" in console.tenure(f"{command} 'z*'", status=1).text
    console.tenure("job backfill 'z*' yesterday now --dry-run", status=1)
    console.tenure("resume '*' --reason x", status=1)
    assert "the filters leave none" in console.tenure("pause a --owner team-z", status=1).text
    for wrong in ("pause --fleet --dry-run", "kill --owner x", "pause '*' --label x", "pause '*' --failed-since x"):
        console.tenure(wrong, status=2)
    for command in ("resume a", "job delete a", "job backfill '*' yesterday now"):
        assert "missing option '--reason'" in console.tenure(command, status=2).text
    assert console.switches() == {}


def test_delete_prompts_and_counts_cancelled_occurrences(console: Console) -> None:
    console.apply("a-1", "a-2", "b", "c")
    for job in ("a-1", "a-2", "b"):
        console.tenure(f"job trigger {job} --reason order")
    assert "1 waiting occurrence would be cancelled" in console.tenure("job delete b --dry-run").text
    assert "1 waiting occurrence cancelled" in console.tenure("job delete b --reason gone").text
    console.tenure("job delete 'a-*' --reason gone", status=2)
    terminal = Shell(console.address, console.tenant)
    command = "job delete 'a-*' --reason gone"
    terminal.tenure(command, answer="n", status=1)
    assert console.names() == ["a-1", "a-2", "c"]
    deleted = terminal.tenure(command, answer="y")
    assert "Delete 2 jobs?" in deleted.text and "2 waiting occurrences cancelled" in deleted.text
    assert console.names() == ["c"]


def test_backfill_uses_each_time_zone_and_continues_after_a_rejection(console: Console) -> None:
    console.apply("a-berlin", "a-paused", schedule={"cron": "0 9 1 1 *", "zone": "Europe/Berlin"})
    console.apply("a-tokyo", schedule={"cron": "0 9 1 1 *", "zone": "Asia/Tokyo"})
    console.apply("a-manual")
    command = "job backfill 'a-*' '2026-01-01 08:00' '2026-01-01 10:00' --reason outage"
    assert "3 occurrences would run" in console.tenure(f"{command} --dry-run").text
    console.tenure(command, status=2)
    console.tenure(f"tenant share {console.tenant} occurrences=2 --reason test")
    assert "the limit leaves only 2" in console.tenure(f"{command} --yes", status=1).text
    assert console.states("") == []

    console.tenure(f"tenant share {console.tenant} --reason test")
    console.tenure("pause a-paused")
    result = console.tenure(f"{command} --yes --json", status=1).json()
    due = {each["job"]: each["due"][0]["due_time"] for each in result["changed"]}
    assert due == {"a-berlin": "2026-01-01T08:00:00Z", "a-tokyo": "2026-01-01T00:00:00Z"}
    assert [each["job"] for each in result["unchanged"]] == ["a-manual"]
    assert [(each["job"], each["reason"]) for each in result["failed"]] == [("a-paused", "SWITCHED_OFF")]
