"""The commands for jobs, switches and runs, as processes against a real sidecar: what they print, what they mean."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from tests.cli.agent import agent
from tests.support import sidecars
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process

CLEAN = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
Done = subprocess.CompletedProcess[str]
Run = Callable[..., Done]
MANUAL = """
jobs:
  - name: {name}
    owner: team-a
    runbook_url: https://example.org/runbook
    schedule: manual
    {more}
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    process = sidecars.one(tmp_path_factory.mktemp("j"), tenants="default,acme")
    process.start()
    try:
        asyncio.run(process.ready())
        yield f"unix:{process.socket}"
        process.terminate()
        assert asyncio.run(process.ended()) == 0, process.lines()[-5:]
    finally:
        process.kill()


@pytest.fixture
def run(address: str) -> Run:
    def call(*arguments: str, given: str = "", **environment: str) -> Done:
        settings = CLEAN | {"TENURE_ADDRESS": address, "COLUMNS": "200", "TENURE_ACTOR": "on-call"} | environment
        return subprocess.run(
            [sys.executable, "-m", "sidecar", *arguments], input=given, capture_output=True, text=True, check=False,
            env=settings, timeout=60,
        )  # fmt: skip

    return call


def ok(done: Done) -> str:
    assert done.returncode == 0, done.stderr
    return done.stdout


def parsed(done: Done) -> Any:
    return json.loads(ok(done))


def refused(done: Done, status: int, said: str) -> str:
    assert done.returncode == status, done.stdout + done.stderr
    assert said in done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr


def apply(run: Run, name: str, more: str = "", schedule: str = "manual") -> Done:
    text = MANUAL.format(name=name, more=more).replace("schedule: manual", f"schedule: {schedule}")
    return run("job", "apply", "-f", "-", given=text)


def test_disabled_job_is_shown_exported_and_kept_disabled(run: Run) -> None:
    daily = "{cron: 0 9 * * *}"
    ok(apply(run, "resting", "", daily))
    assert "+enabled: false" in ok(apply(run, "resting", "enabled: false", daily))
    assert ok(apply(run, "resting", "", daily)).endswith("1 unchanged\n")
    assert "disabled" in ok(run("job", "ls", "resting"))
    assert "The job is disabled" in ok(run("explain", "resting"))
    assert "is not due, because the job is disabled" in ok(run("explain", "resting", "2099-01-01T09:00:00Z"))
    assert "enabled: false" in ok(run("job", "show", "resting", "-o", "yaml"))
    assert "-enabled: false" in ok(apply(run, "resting", "enabled: true", daily))
    ok(run("job", "delete", "resting", "--reason", "test"))


def test_jobs_are_applied_shown_changed_and_rolled_back(run: Run, tmp_path: Path) -> None:
    name = "acme/report"
    daily = "{cron: 0 9 * * *, zone: Europe/Berlin}"
    assert "dry run, nothing is changed: 1 created" in ok(
        run("job", "apply", "-f", "-", "--dry-run", given=MANUAL.format(name=name, more=""))
    )
    refused(run("job", "show", name), 1, "JOB_NOT_FOUND")
    created = ok(apply(run, name, "timeout: 10m", daily))
    assert "acme/report: created, revision 1" in created
    assert created.endswith("1 created, 0 changed, 0 unchanged\n")

    shown = ok(run("job", "show", name))
    for text in (
        "acme/report, revision 1",
        "team-a",
        "https://example.org/runbook",
        "Daily at 09:00, Europe/Berlin",
        "no agent serves it",
    ):
        assert text in shown
    file = tmp_path / "shown.yaml"
    file.write_text(ok(run("job", "show", name, "-o", "yaml")))
    assert ok(run("job", "apply", "-f", str(file))).endswith("0 created, 0 changed, 1 unchanged\n")
    file.write_text(file.read_text().replace("timeout: 10m", "timeout: 20m"))
    changed = ok(run("job", "apply", "-f", str(file), "--reason", "it got slow"))
    assert "-timeout: 10m\n+timeout: 20m\n" in changed
    assert parsed(run("job", "show", name, "--json"))["revision"] == 2

    history = ok(run("job", "history", name))
    assert "it got slow" in history
    assert "on-call" in history
    assert "+timeout: 20m" in ok(run("job", "history", name, "--diff"))
    refused(run("job", "rollback", name, "--to", "9", "--reason", "x"), 1, "retained revisions: 1, 2")
    assert "-timeout: 20m\n+timeout: 10m\n" in ok(run("job", "rollback", name, "--reason", "x", "--dry-run"))
    back = ok(run("job", "rollback", name, "--reason", "that was worse"))
    assert "-timeout: 20m\n+timeout: 10m\n" in back
    assert "rolled back from revision 2 to 1, as revision 3" in back
    assert parsed(run("job", "history", name, "--json"))[0]["rolled_back_to"] == 1

    listed = ok(run("job", "ls", "--tenant", "acme"))
    assert "Daily at 09:00, Europe/Berlin" in listed
    assert "team-a" in listed
    assert "deleted acme/report" in ok(run("job", "delete", name, "--reason", "not needed"))
    assert "report" not in ok(run("job", "ls", "--tenant", "acme"))


def test_job_file_is_applied_atomically(run: Run, tmp_path: Path) -> None:
    good = tmp_path / "good.yaml"
    bad = tmp_path / "bad.yaml"
    good.write_text(MANUAL.format(name="whole", more=""))
    bad.write_text(MANUAL.format(name="broken", more="schedule: 0 25 * * *"))
    said = refused(run("job", "apply", "-f", str(good), "-f", str(bad)), 2, "nothing was applied")
    assert f"{bad}:7: key 'schedule' appears twice, first on line 6" in said
    assert parsed(run("job", "ls", "whole", "--json")) == []
    # What only the sidecar knows is said with the line, too.
    bad.write_text(MANUAL.format(name="nobody/broken", more=""))
    said = refused(run("job", "apply", "-f", str(good), "-f", str(bad)), 1, "TENANT_NOT_FOUND")
    assert parsed(run("job", "ls", "whole", "--json")) == []
    bad.write_text(MANUAL.format(name="broken", more="expected_revision: 7"))
    refused(run("job", "apply", "-f", str(good), "-f", str(bad)), 1, "JOB_REVISION_MISMATCH")
    assert parsed(run("job", "ls", "whole", "--json")) == []


def test_due_times_are_previewed(run: Run, tmp_path: Path) -> None:
    asked = (
        "job",
        "preview",
        "--cron",
        "30 2 * * *",
        "--zone",
        "Europe/Berlin",
        "--from",
        "2026-03-28 12:00",
        "-n",
        "2",
    )
    shown = ok(run(*asked))
    assert "2026-03-29 01:00:00Z  2026-03-29 03:00:00 +02:00 CEST  02:30 is in the gap, moved to 03:00" in shown
    assert "2026-03-30 00:30:00Z" in shown
    skipping = parsed(run(*asked, "--dst-policy", "skip", "--json"))
    assert skipping["due"][0]["utc"] == "2026-03-30 00:30:00Z"
    file = tmp_path / "f.yaml"
    file.write_text(MANUAL.format(name="a", more="").replace("manual", "every 1h"))
    assert ok(run("job", "preview", "-f", str(file), "-n", "3")).count(":00:00Z") == 3
    refused(run("job", "preview", "--cron", "61 * * * *"), 2, "minute")
    refused(run("job", "preview"), 2, "give exactly one of JOB, -f FILE and --cron")
    refused(run("job", "preview", "--cron", "@daily", "--dst-policy", "summer"), 2, "vixie, skip, twice, shift")


def test_cli_skips_sidecar_that_is_not_ready(run: Run, address: str, tmp_path: Path) -> None:
    ok(apply(run, "found"))
    other = sidecars.one(tmp_path, bootstrap="false")  # it listens, and never gets a leader
    other.start()
    try:
        alone = f"unix:{other.socket}"
        wait_until(lambda: run("status", TENURE_ADDRESS=alone).returncode == 0, sidecars.START_S)
        both = f"{alone},{address}"
        done = run("job", "show", "found", TENURE_ADDRESS=both)
        assert "default/found, revision 1" in ok(done)
        assert f"skipping the sidecar at {alone} (it is not ready: " in done.stderr
        assert "NOT READY" in ok(run("status", TENURE_ADDRESS=both))
        refused(run("job", "show", "found", TENURE_ADDRESS=alone), 4, "restore a majority")
    finally:
        other.kill()


async def test_a_triggered_run_is_followed_to_its_outcome_and_explained(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "hand", "retry: {initial: 0s}"))
    async with agent(address) as worker:
        trigger = ("job", "trigger", "hand", "--reason", "try it", "--payload", "by hand", "--wait")
        waiting = asyncio.create_task(asyncio.to_thread(run, *trigger))
        first = await worker.claim("hand")
        assert first.payload == b"by hand"
        (shown,) = [row.split() for row in ok(await asyncio.to_thread(run, "runs")).splitlines()[1:]]
        assert (shown[:2], shown[3:6]) == ([first.run_id, "hand"], ["1", "crawler", "host-7"])
        await worker.fail(first, "no connection", retryable=True)
        second = await worker.claim("hand")
        await worker.complete(second, b"42 rows")
        done = await waiting
    assert ok(done).splitlines()[0].endswith(", succeeded")
    assert "result: 42 rows" in done.stdout
    told = ok(await asyncio.to_thread(run, "explain", "hand", "-o", "wide"))
    for text in (
        "default/hand: succeeded", 'Triggered by "on-call": try it',
        f"Attempt 1, crawler on host-7 (session {worker.session}, run {first.run_id}, ", "). Failed: no connection",
        "Attempt 2, crawler on host-7", "result    42 rows", "attempts  2",
        "owner     team-a", "runbook   https://example.org/runbook",
    ):  # fmt: skip
        assert text in told, told


async def test_failed_run_sets_exit_status(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "fails"))
    async with agent(address) as worker:
        waiting = asyncio.create_task(asyncio.to_thread(run, "job", "trigger", "fails", "--reason", "x", "--wait"))
        await worker.fail(await worker.claim("fails"), "bad data", retryable=False)
        done = await waiting
    assert done.returncode == 1
    assert "failed" in done.stdout
    assert "error: bad data" in done.stdout
    impatient = ("job", "trigger", "fails", "--reason", "x", "--wait", "--wait-max", "1ms")
    never = await asyncio.to_thread(run, *impatient, "--json")
    assert never.returncode == 3
    assert json.loads(never.stdout)["state"] == "OCCURRENCE_STATE_PENDING"


async def test_repeated_key_shows_first_occurrence(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "keyed"))
    trigger = ("job", "trigger", "keyed", "--reason", "x", "--key", "order 7", "--wait")
    async with agent(address) as worker:
        both = asyncio.gather(*(asyncio.to_thread(run, *trigger, "--json") for _ in range(2)))
        await worker.complete(await worker.claim("keyed"), b"42 rows")
        first, second = await both
    assert parsed(first)["sequence"] == parsed(second)["sequence"]
    assert {parsed(first)["repeated"], parsed(second)["repeated"]} == {False, True}
    refused(await asyncio.to_thread(run, *trigger, "--payload", "other"), 1, "key 'order 7' and another payload")


async def test_run_of_lost_holder_is_held_for_review(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "once", "delivery: at_most_once"))
    async with agent(address) as worker:
        ok(await asyncio.to_thread(run, "job", "trigger", "once", "--reason", "x"))
        lost = await worker.claim("once")
    held = ok(await asyncio.to_thread(run, "job", "held", "once"))
    assert "held for review (its replica was lost or disconnected before the outcome was known)" in held
    command = next(line for line in held.splitlines() if line.strip().startswith("tenure job resolve"))
    assert command.strip() in ok(await asyncio.to_thread(run, "explain", "once"))
    words = command.split()[1:]
    assert words[:3] == ["job", "resolve", "default/once"]
    assert words[4] == "--sequence"
    words = words[:4]  # there is only one of that time
    decided = ("--as", "succeeded", "--result", "seen", "--reason", "it is there")
    resolve = (*words, "--attempt", "1", *decided)
    stale = (*words, "--attempt", "2", *decided)
    refused(await asyncio.to_thread(run, *stale), 1, "ATTEMPT_STALE")
    assert "succeeded" in ok(await asyncio.to_thread(run, *resolve))
    assert parsed(await asyncio.to_thread(run, "job", "held", "--json")) == []
    assert lost.run_id in ok(await asyncio.to_thread(run, "explain", "once", "-o", "wide"))


def advised(text: str, start: str) -> list[list[str]]:
    """Return the arguments of the printed commands that start with these words."""
    return [shlex.split(line)[1:] for line in text.splitlines() if line.startswith(start)]


async def test_suggested_commands_resolve_effects_and_continue_occurrence(run: Run, address: str) -> None:
    async def printed(*arguments: str) -> str:
        return ok(await asyncio.to_thread(run, *arguments, COLUMNS="40"))

    ok(await asyncio.to_thread(apply, run, "acme/mail"))
    async with agent(address, tenant="acme") as worker:
        await printed("job", "trigger", "acme/mail", "--reason", "x")
        first = await worker.claim("mail")
        await worker.step(first, "draft", "ann", 1_500)
        ann = await worker.doubt(first, "email", "ann o'hara $x " + "a" * 230, "TimeoutError: no reply")
        await worker.doubt(first, "email", "bob", "ConnectionResetError")
        await worker.fail(first, f"email is in doubt: tenure dedup resolve {shlex.quote(ann)}", retryable=True)

        story = await printed("explain", "acme/mail", "-o", "wide")
        held = await printed("job", "held", "acme/mail", "-o", "wide")
        assert "1.5 s  draft (ann)" in story and "TimeoutError: no reply" in story and "email (bob)" in held
        assert "job trigger" not in story and "job backfill" not in story
        commands = advised(story, "tenure dedup resolve")
        assert commands == advised(held, "tenure dedup resolve")
        assert story.count("tenure dedup") == held.count("tenure dedup") == 6
        status = (await asyncio.to_thread(run, "status", "--all")).stdout
        assert "tenure dedup" not in status and status.count("tenure explain acme/mail") == 1
        assert "email (bob)" in await printed("dedup", "ls", "--tenant", "acme", "--state", "unknown")
        assert (
            advised(await printed("dedup", "get", ann, "--tenant", "acme", "-o", "wide"), "tenure dedup")
            == commands[:3]
        )

        assert "stays held for review, and still has 1 effect in doubt" in await printed(*commands[0])
        assert (await printed(*commands[4])).endswith(" continues.\n")
        second = await worker.claim("mail")
        assert second.idempotency_key == first.idempotency_key
        assert ": completed, attempt 1" in await printed("dedup", "get", ann, "--tenant", "acme")
        await worker.complete(second)


async def test_explain_points_to_a_held_occurrence_behind_a_later_one(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "hidden"))
    async with agent(address) as worker:
        for doubtful in (True, False):
            ok(await asyncio.to_thread(run, "job", "trigger", "hidden", "--reason", "x"))
            current = await worker.claim("hidden")
            if doubtful:
                await worker.doubt(current, "email", "ann", "TimeoutError")
            await worker.complete(current)
        (earlier,) = advised(ok(await asyncio.to_thread(run, "explain", "hidden")), "tenure explain")
        happened, _, _ = advised(ok(await asyncio.to_thread(run, *earlier)), "tenure dedup resolve")
        settled = parsed(await asyncio.to_thread(run, *happened, "--json"))
        assert settled["occurrence"]["state_text"] == "retrying"
        await worker.complete(await worker.claim("hidden"))


def answered_at_a_terminal(address: str, arguments: list[str], answer: str) -> int:
    ours, theirs = pty.openpty()
    try:
        os.write(ours, answer.encode())
        command = [sys.executable, "-m", "sidecar", *arguments, "--address", address]
        return subprocess.call(command, stdin=theirs, stdout=theirs, stderr=theirs, env=CLEAN, timeout=60)
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.parametrize("terminal", [False, True])
async def test_retrying_at_most_once_job_shows_warning(run: Run, address: str, terminal: bool) -> None:
    name = f"pay-{int(terminal)}"
    ok(await asyncio.to_thread(apply, run, name, "delivery: at_most_once"))
    async with agent(address) as worker:
        ok(await asyncio.to_thread(run, "job", "trigger", name, "--reason", "x"))
        first = await worker.claim(name)
        await worker.doubt(first, "charge", "ann", "TimeoutError")
        await worker.complete(first)
        _, not_happened, _ = advised(ok(await asyncio.to_thread(run, "explain", name)), "tenure dedup resolve")
        settled = ok(await asyncio.to_thread(run, *not_happened))
        assert "stays held" in settled
        (retry,) = advised(settled, "tenure job retry")
        if terminal:
            assert await asyncio.to_thread(answered_at_a_terminal, address, retry, "\n") == 1
            assert parsed(await asyncio.to_thread(run, "job", "held", name, "--json"))
            assert await asyncio.to_thread(answered_at_a_terminal, address, retry, "y\n") == 0
        else:
            done = await asyncio.to_thread(run, *retry)
            assert "is queued again" in ok(done) and "warning: This job is at_most_once" in done.stderr
        await worker.complete(await worker.claim(name))


async def test_kill_waits_until_runs_have_stopped(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "acme/costly"))
    async with agent(address, tenant="acme") as worker:
        ok(await asyncio.to_thread(run, "job", "trigger", "acme/costly", "--reason", "x"))
        running = await worker.claim("costly")
        killing = asyncio.create_task(asyncio.to_thread(run, "kill", "acme/costly", "--reason", "too expensive"))
        await worker.acknowledge(running)
        done = await killing
    assert "job acme/costly is killed (switch k" in ok(done)
    assert "1 of 1 run ended, the slowest after" in done.stdout
    refused(await asyncio.to_thread(run, "job", "trigger", "acme/costly", "--reason", "x"), 1, "SWITCHED_OFF")
    told = ok(await asyncio.to_thread(run, "explain", "acme/costly", "-o", "wide"))
    assert "Cancelled: a kill switch stopped it" in told
    assert "tenure switch show k" in told
    assert "KILLED by k" in ok(await asyncio.to_thread(run, "job", "ls", "--tenant", "acme"))
    assert "1 ACTIVE" in ok(await asyncio.to_thread(run, "status", "-o", "wide"))
    assert "too expensive" in ok(await asyncio.to_thread(run, "resume", "acme/costly", "--reason", "paid"))
    shown = ok(await asyncio.to_thread(run, "switch", "ls", "--all"))
    assert "cleared" in shown


async def test_kill_lists_agents_that_did_not_acknowledge(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "acme/deaf", "interrupt_grace: 100ms"))
    async with agent(address, "silent-agent", "acme") as worker:
        ok(await asyncio.to_thread(run, "job", "trigger", "acme/deaf", "--reason", "x"))
        await worker.claim("deaf")
        done = await asyncio.to_thread(run, "kill", "acme/deaf", "--reason", "stop")
    assert done.returncode == 3, done.stdout + done.stderr
    assert "1 of them WITHOUT an acknowledgement" in done.stdout
    assert "silent-agent on host-7" in done.stdout
    assert "an unreachable agent stops on its own by 20" in done.stdout
    ok(await asyncio.to_thread(run, "resume", "acme/deaf", "--reason", "x"))


async def test_one_run_is_interrupted(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "single"))
    async with agent(address) as worker:
        ok(await asyncio.to_thread(run, "job", "trigger", "single", "--reason", "x"))
        running = await worker.claim("single")
        assert "is interrupted, and has" in ok(
            await asyncio.to_thread(run, "interrupt", running.run_id, "--reason", "wrong day")
        )
        await worker.acknowledge(running)
    assert "Cancelled: an operator stopped it" in ok(await asyncio.to_thread(run, "explain", "single", "-o", "wide"))
    refused(await asyncio.to_thread(run, "interrupt", running.run_id, "--reason", "x"), 1, "RUN_NOT_FOUND")


def test_switches_are_set_replaced_and_cleared_by_id(run: Run) -> None:
    ok(apply(run, "acme/switched"))
    refused(run("pause", "--reason", "x"), 2, "specify exactly one scope: JOB, --tenant TENANT, or --fleet")
    refused(run("pause", "--reason", "x", TENURE_TENANT="acme"), 2, "specify exactly one scope")
    said = refused(run("pause", "acme/swtiched", "--reason", "x"), 1, "JOB_NOT_FOUND")
    assert "did you mean acme/switched?" in said
    paused = parsed(run("pause", "acme/switched", "--reason", "wait", "--for", "30m", "--json"))["switch"]
    assert 0 < paused["remaining_ms"] <= 1_800_000
    drained = ok(run("drain", "acme/switched", "--reason", "upgrade"))
    assert f"it replaced switch {paused['switch_id']}" in drained
    refused(run("pause", "acme/switched", "--reason", "x"), 1, "SWITCH_STRONGER")
    refused(run("resume", "acme/switched", "--reason", "x", "--id", paused["switch_id"]), 1, "SWITCH_STALE")
    refused(run("switch", "clear", paused["switch_id"], "--reason", "x"), 1, "SWITCH_STALE")
    assert "replaced" in ok(run("switch", "show", paused["switch_id"]))
    ok(run("resume", "acme/switched", "--reason", "done"))
    refused(run("resume", "acme/switched", "--reason", "x"), 1, "no switch is active for job acme/switched")
    whole = parsed(run("pause", "--tenant", "acme", "--reason", "all of it", "--json"))["switch"]
    assert (whole["scope"], whole["tenant"], whole["job"]) == ("SWITCH_SCOPE_TENANT", "acme", "")
    said = refused(run("resume", "acme/switched", "--reason", "x"), 1, "SWITCH_NOT_FOUND")
    assert f"tenant acme is under switch {whole['switch_id']}" in said
    ok(run("resume", "--tenant", "acme", "--reason", "x"))
    fleet = ok(run("pause", "--fleet", "--reason", "x"))
    assert "the fleet is paused" in fleet
    ok(run("resume", "--fleet", "--reason", "x"))
    assert parsed(run("switch", "ls", "--json")) == []


async def test_missed_occurrences_are_backfilled(run: Run, address: str) -> None:
    ok(await asyncio.to_thread(apply, run, "tick", "misfire_policy: skip", "every 1h"))
    shown = ok(await asyncio.to_thread(
        run, "job", "backfill", "tick", "2026-03-29 09:30", "2026-03-29T11:30:00Z", "--reason", "outage", "--dry-run"
    ))  # fmt: skip
    assert shown.endswith("2 of 2 occurrences would run\n")
    made = ok(await asyncio.to_thread(
        run, "job", "backfill", "tick", "2026-03-29 09:30", "2026-03-29T11:30:00Z", "--reason", "outage"
    ))  # fmt: skip
    assert made.endswith("2 of 2 occurrences will run\n")
    async with agent(address) as worker:
        for _ in range(2):
            backfilled = await worker.claim("tick")
            await worker.complete(backfilled)
    asked = ("job", "backfill", "tick", "2026-03-29 09:30", "2026-03-29T11:30:00Z", "--reason", "x", "--dry-run")
    again = ok(await asyncio.to_thread(run, *asked))
    assert again.count("has succeeded") == 2
    rows = parsed(await asyncio.to_thread(run, "job", "occurrences", "tick", "--state", "succeeded", "--json"))
    assert [row["origin"] for row in rows] == ["OCCURRENCE_ORIGIN_BACKFILL"] * 2
    refused(await asyncio.to_thread(run, "job", "backfill", "tick", "09:30", "noon", "--reason", "x"), 2, "TO: 'noon'")
    future = ("job", "backfill", "tick", "2026-01-01", "2099-01-01", "--reason", "x")
    refused(await asyncio.to_thread(run, *future), 2, "TO is 2099-01-01 00:00:00Z, which is in the future")
    backwards = ("job", "backfill", "tick", "now", "2026-01-01", "--reason", "x")
    refused(await asyncio.to_thread(run, *backwards), 2, "which is not before TO, 2026-01-01 00:00:00Z")


def test_explain_reports_why_nothing_ran(run: Run) -> None:
    ok(apply(run, "quiet", schedule="{cron: 0 9 * * *, zone: Europe/Berlin}"))
    before = ok(run("explain", "quiet", "2026-03-28 09:00"))
    assert "2026-03-28 08:00:00Z (2026-03-28 09:00:00 +01:00 CET)" in before
    assert "why       " in before
    other = ok(run("explain", "quiet", "2026-03-28T10:00:00Z"))
    assert "before    due 2026-03-28 08:00:00Z" in other
    assert "after     due 2026-03-29 07:00:00Z (2026-03-29 09:00:00 +02:00 CEST)" in other
    refused(run("explain", "quiet", "2026-03-29 02:30"), 2, "and the job is not due in its place")
    assert refused(run("explain", "quiet", "soon"), 2, "TIME: 'soon' is not a time").count("write") == 1
    assert "did you mean" not in refused(run("explain", "no such job"), 1, "JOB_NOT_FOUND")
    assert "did you mean quiet?" in refused(run("explain", "quite"), 1, "JOB_NOT_FOUND")
    ok(apply(run, "moved", schedule="{cron: 30 2 * * *, zone: Europe/Berlin}"))
    moved = run("explain", "moved", "2026-03-29 02:30")
    assert "2026-03-29 03:00:00 +02:00 CEST" in ok(moved)
    assert "does not exist in Europe/Berlin" in moved.stderr
    ok(apply(run, "asked"))
    asked = ok(run("explain", "asked"))
    assert "it runs only when it is triggered" in asked
    assert "tenure job trigger default/asked" in asked
    past = ok(apply(run, "past", schedule="{once: 2020-03-28T02:30:00Z}"))
    assert "warning: schedule: all its due times are in the past" in past
    refused(run("job", "rollback", "past", "--reason", "x"), 1, "there is no older revision than 1")


def test_trigger_reports_that_no_worker_serves_the_job(run: Run) -> None:
    ok(apply(run, "unserved"))
    trigger = ("job", "trigger", "unserved", "--reason", "x")
    assert "  no session serves the job; it stays queued" in ok(run(*trigger))
    second = run(*trigger, "--wait")
    assert second.returncode == 1
    assert "another occurrence of the job was unfinished: the occurrence of " in second.stdout
    assert "now pending: no session serves the job" in second.stdout
    told = ok(run("explain", "unserved"))
    assert "No worker can run the job now" in told and "\ntenure session ls --tenant default\n" in told
    ok(run("job", "delete", "unserved", "--reason", "x"))
    refused(run("explain", "a/b/c"), 2, "write NAME or TENANT/NAME")


def test_imported_crontab_can_be_applied(run: Run, tmp_path: Path) -> None:
    tab = tmp_path / "tab"
    tab.write_text("CRON_TZ=Europe/Berlin\n*/5 * * * * /opt/sync.sh\n@daily /opt/sync.sh --all\n")
    own = ("--owner", "ops", "--runbook-url", "https://example.org/r", "--tenant", "acme")
    jobs = ok(run("job", "import", "crontab", str(tab), *own))
    assert "2 created" in ok(run("job", "apply", "-f", "-", "--dry-run", given=jobs))
    assert "2 created" in ok(run("job", "apply", "-f", "-", given=jobs))
    assert parsed(run("job", "show", "acme/sync-2", "--json"))["spec"]["owner"] == "ops"


async def test_job_ls_fetches_all_pages(run: Run) -> None:
    text = "jobs:\n" + "".join(
        f"  - {{name: many-{n:04}, owner: a, runbook_url: 'https://example.org/', schedule: manual}}\n"
        for n in range(1_000)
    )
    assert "1000 created" in ok(await asyncio.to_thread(run, "job", "apply", "-f", "-", given=text))
    rows = parsed(await asyncio.to_thread(run, "job", "ls", "many-", "--json"))
    assert [row["name"] for row in rows] == [f"many-{n:04}" for n in range(1_000)]


def test_prune_removes_jobs_missing_from_file(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "jobs.yaml"
    stays = MANUAL.format(name="pruned-stays", more="")
    goes = MANUAL.format(name="pruned-goes", more="")
    file.write_text(stays + goes.replace("\njobs:\n", ""))
    ok(run("job", "apply", "-f", str(file)))
    assert "nothing to remove" in ok(run("job", "prune", "-f", str(file)))
    file.write_text(stays)
    assert "default/pruned-goes: to be removed" in ok(run("job", "prune", "-f", str(file), "--dry-run"))
    refused(run("job", "prune", "-f", str(file)), 2, "--yes")
    other = tmp_path / "other.yaml"
    other.write_text(stays)
    refused(run("job", "prune", "-f", str(other), "--yes"), 1, str(file))
    assert "pruned-stays" not in ok(run("job", "prune", "-f", f"{tmp_path}/./jobs.yaml", "--yes"))
    refused(run("job", "show", "pruned-goes"), 1, "JOB_NOT_FOUND")
    ok(run("job", "show", "pruned-stays"))


def test_limits_are_created_and_removed_with_their_file(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "limited.yaml"
    job = MANUAL.format(name="limited", more="limits: [openai, all]")
    file.write_text(
        f"limits:\n  - {{name: openai, runs_at_once: 2}}\n  - {{name: all, fleet: true, starts_per_minute: 9}}{job}"
    )
    tried = ok(run("job", "apply", "-f", str(file), "--dry-run"))
    assert "limit openai: would be created, runs_at_once 2" in tried
    assert "no limits" in ok(run("limit", "ls"))
    ok(run("job", "apply", "-f", str(file)))
    listed = ok(run("limit", "ls"))
    assert "0/2" in listed and "0/9" in listed and "all tenants" in listed
    assert "limit" not in ok(run("job", "apply", "-f", str(file))), "nothing has changed"
    file.write_text(f"limits: [{{name: openai, runs_at_once: 3}}]{job}")
    assert "limit openai: changed, runs_at_once 3" in ok(run("job", "apply", "-f", str(file)))
    assert "limit all: is removed" in ok(run("job", "prune", "-f", str(file), "--yes"))
    assert [limit["name"] for limit in parsed(run("limit", "ls", "--json"))] == ["openai"]
    file.write_text(f"limits: [{{name: openai}}, {{name: b, runs: 1}}, c]{job}")
    said = refused(run("job", "apply", "-f", str(file)), 2, "limit openai sets no bound")
    assert "'runs' is not a key of a limit" in said and "a limit is a mapping" in said
    ok(run("limit", "set", "openai", "--reason", "gone"))


async def test_prune_removes_jobs_no_longer_defined_in_code(run: Run, address: str) -> None:
    async with tenure.connect(address) as client:
        client.job("coded", owner="team-a", runbook_url="https://example.org/runbook")(print)
        work = asyncio.create_task(client.work())
        await eventually(lambda: "coded" in run("job", "ls").stdout, timeout_s=60.0)
        assert "nothing to remove" in ok(await asyncio.to_thread(run, "job", "prune"))
        client.stop_work()
        await work
    explained = ok(run("explain", "coded"))
    assert "tenure job delete default/coded" in explained
    assert "tenure job prune" in explained
    ok(run("job", "trigger", "coded", "--reason", "order"))
    explained = ok(run("explain", "coded"))
    assert "Start its agent" in explained and "job delete" not in explained and "job prune" not in explained
    assert "this would cancel 1 waiting occurrence" in ok(run("job", "prune", "--dry-run"))
    assert "default/coded: is removed, it has left the code" in ok(run("job", "prune", "--yes"))
    refused(run("job", "show", "coded"), 1, "JOB_NOT_FOUND")


@pytest.mark.parametrize("slots", [1, 0])
async def test_prune_mentions_and_keeps_a_served_schedule(run: Run, address: str, slots: int) -> None:
    name = f"left-{slots}"
    async with tenure.connect(address) as client:
        client.job(name, schedule="0 0 1 1 *", owner="team-a", runbook_url="https://example.org/runbook")(print)
        work = asyncio.create_task(client.work())
        await eventually(lambda: name in run("job", "ls").stdout, timeout_s=60.0)
        assert name not in ok(await asyncio.to_thread(run, "job", "prune", "--dry-run"))
        client.stop_work()
        await work
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        request = job_pb2.ServeJobsRequest(tenant="default", session_id=client.session_id, jobs=["left-*"], slots=slots)
        await job_pb2_grpc.JobServiceStub(channel).ServeJobs(request, timeout=30)
        printed = ok(await asyncio.to_thread(run, "job", "prune", "--yes"))
    assert f"default/{name}: kept" in printed and f"tenure job delete default/{name}" in printed
    assert f"default/{name}: is removed" in ok(run("job", "prune", "--yes"))


async def test_paused_job_can_be_triggered_once_manually(run: Run, address: str) -> None:
    ok(apply(run, "tried", "pause_after_failures: 1"))
    ok(run("pause", "tried", "--reason", "bills"))
    refused(run("job", "trigger", "tried", "--reason", "now"), 1, "bills")
    async with agent(address) as one:
        ok(run("job", "trigger", "tried", "--reason", "now", "--despite-pause"))
        await one.complete(await one.claim("tried"))
    assert "succeeded" in ok(run("job", "occurrences", "tried"))


def test_excluded_days_in_job_file_are_skipped(run: Run, tmp_path: Path) -> None:
    daily = "{cron: 0 9 * * *, zone: Europe/Berlin, exclude: [2030-12-25, 12-31, 2031-01-01 08:00/2031-01-02 10:00]}"
    ok(apply(run, "closed", "", daily))
    shown = ok(run("job", "preview", "closed", "--from", "2030-12-24T00:00:00Z", "-n", "6"))
    days = [day for day in range(23, 32) if f"2030-12-{day} 09:00" in shown]
    assert days == [24, 26, 27, 28, 29, 30]
    file = tmp_path / "shown.yaml"
    file.write_text(ok(run("job", "show", "closed", "-o", "yaml")))
    assert ok(run("job", "apply", "-f", str(file))).endswith("0 created, 0 changed, 1 unchanged\n")
    assert "is excluded by the schedule" in ok(run("explain", "closed", "2030-12-25T08:00:00Z"))


def test_export_of_all_tenants_can_be_applied_again(run: Run, tmp_path: Path) -> None:
    own = "  owner: team\n  runbook_url: https://runbooks.test/x\n  schedule: 0 6 * * *\n"
    jobs = f"jobs:\n- name: out\n{own}  payload: 'two: words'\n- name: acme/out\n{own}  payload_base64: /w==\n"
    assert "2 created" in ok(run("job", "apply", "-f", "-", given=jobs))
    exported = ok(run("job", "export", "out", "-A"))
    ok(run("job", "delete", "acme/out", "--reason", "x"))
    file = tmp_path / "all.yaml"
    file.write_text(exported)
    assert ok(run("job", "apply", "-f", str(file))).endswith("1 created, 0 changed, 1 unchanged\n")
    assert ok(run("job", "export", "out", "--all-tenants")) == exported
    assert [job["tenant"] for job in parsed(run("job", "export", "out", "--json"))] == ["default"]
