"""For each kind of problem on a busy job, the command that ``tenure status`` prints shows the problem or ends it."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import sys

import pytest
from tenure.v1 import election_pb2, job_pb2, overview_pb2, switch_pb2

from sidecar.core.extensions.notifications.notifications import NEEDS_REVIEW, Notification
from sidecar.duties.formats import Sender, render
from sidecar.services.diagnoses.notifications import diagnose
from sidecar.services.overview import operations
from sidecar.services.stories import StoryReader
from sidecar.story.problems.jobs import describe_group
from sidecar.text.shell import Shell
from tests.cli.cluster.scenes import CASES, GONE, list_commands, paste, paste_all
from tests.cli.cluster.scenes import scene as scene
from tests.cli.shell import Output
from tests.services.overview.sickness import die_in_a_run


def test_every_kind_of_problem_has_a_case():
    enums = (overview_pb2.JobCause, overview_pb2.AttentionKind, election_pb2.ElectionProblem)
    enums += (switch_pb2.SwitchMode, switch_pb2.SwitchScope, job_pb2.DoubtCause)
    kinds = {name for enum in enums for name, number in enum.items() if number}
    kinds.remove("ATTENTION_KIND_APPROVALS")  # A pending approval is no problem.
    assert kinds == {name for _, _, names in CASES.values() for name in names.split()}


@pytest.mark.gate
@pytest.mark.parametrize("case", CASES)
async def test_advice_shows_or_ends_the_problem(scene, case):
    words, shown, _ = CASES[case]
    await getattr(scene, case)()
    command = await scene.advice(words)
    result = await paste(command)
    assert result.status == 0 or command.startswith("tenure status --all")
    if shown is GONE:
        assert words not in (await paste("tenure status --all")).text
    else:
        assert shown in result.text


VIEWS = ("status", "status --all -o wide", "dashboard")


@pytest.mark.slow
@pytest.mark.parametrize("view", VIEWS[1:])
@pytest.mark.parametrize("case", CASES)
async def test_every_printed_command_works(scene, case, view):
    await getattr(scene, case)()
    first = await scene.advice(CASES[case][0])
    commands = await list_commands(view)
    assert commands or first.startswith("tenure switch")
    if view == "dashboard":
        scene.patch.setenv("TENURE_TENANT", "other")  # The sidecar cannot know the reader's shell.
    else:
        commands += await list_commands("status")
    await paste_all(commands)


@pytest.mark.gate
@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("case", ["paused_itself", "paused_jobs"])
async def test_repair_keeps_a_later_kill(scene, case, view):
    await getattr(scene, case)()
    [resume] = [each for each in await list_commands(view) if each.startswith("tenure resume")]
    await paste("tenure kill mail")
    await paste(resume.replace("--dry-run", "--yes --reason fixed"))
    assert await list_switches() == [("mail", "kill")]


async def list_switches():
    return [(each["job"], each["mode_text"]) for each in (await paste("tenure switch ls --json")).json()]


async def test_repair_never_names_a_kill_since_the_scan(scene):
    await scene.paused_itself()
    scene.patch.setattr(operations, "SCAN_INTERVAL_S", 600)
    repair = await scene.advice("Repeated failures")
    await paste("tenure kill mail")
    assert "Repeated failures" not in (await paste("tenure status")).text
    await paste(repair)
    assert await list_switches() == [("mail", "kill")]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("stop", "later", "job"),
    [
        ("pause mail", "mail", "mail"),
        ("drain --tenant default", "--tenant default", ""),
        ("kill --fleet", "--fleet", ""),
        ("pause 'mail*'", "mail", "mail"),
        ("kill 'mail*'", "mail-eu", "mail-eu"),
        ("pause 'mail-*'", "mail-eu", "mail-eu"),
        ("lease get poller", "poller", "poller"),
    ],
)
async def test_printed_resume_keeps_a_later_kill(scene, stop, later, job):
    await scene.define("mail-eu")
    if job == "poller":
        await scene.failing_terms()
        await paste("tenure pause poller")
    [resume] = re.findall("tenure resume .*", (await paste(f"tenure {stop}")).text)
    await paste(f"tenure kill {later}")
    assert (await paste(f"{resume} --yes")).status == (0 if "mail*" in stop else 1)
    assert await list_switches() == [(job, "kill")]


@pytest.mark.parametrize("scope", ["mail", "--tenant default", "--fleet"])
async def test_status_leads_to_the_end_of_a_pause(scene, scope):
    await paste(f"tenure pause {scope}")
    [resume] = re.findall("tenure resume .*", (await paste(await scene.advice("is paused"))).text)
    await paste(f"{resume} --yes")
    assert await list_switches() == []


@pytest.mark.parametrize(("jobs", "names"), [(1, ["backfill", "next"]), (2, ["next"])])
def test_missed_range_is_offered_no_retry(jobs, names):
    example = {"tenant": "a", "name": "mail", "condition": "JOB_CONDITION_MISSED", "due_wall_ms": 1}
    group = overview_pb2.JobGroup(count=jobs, occurrences=5, retry_state="OCCURRENCE_STATE_MISSED", example=example)
    assert [action.name for action in describe_group(group, Shell()).actions] == names


async def test_suggested_raise_covers_what_a_call_reserves(scene):
    await scene.lowered_cap()
    command = await scene.advice("Job mail is blocked")
    assert "--usd 2 " in command
    await paste(command)
    assert not (await scene.extend(await scene.agent.claim("mail"), needed={"usd_micros": 100_000})).refused_by


@pytest.mark.gate
@pytest.mark.parametrize(("command", "status"), [("tenure status", 0), ("tenure status --all", 1)])
async def test_verdict_comes_first(scene, command, status):
    assert await paste(command) == Output(0, "Nothing needs attention. n1 is ready: 1 node, 1 agent, 1 job.\n")
    await scene.failed()
    found = await paste(command)
    verdict, _, _, work, _ = found.text.splitlines()
    assert (found.status, verdict, work) == (status, "1 problem needs attention.", "  For to=ann")


async def test_many_failures_hide_no_other_kind(scene):
    for name in ("a", "b", "c", "d"):
        await scene.define(name)
        await scene.agent.fail(await scene.start(name), "z" * (ord(name) - 96), retryable=False)
    await scene.no_budget()
    text = (await paste("tenure status")).text
    assert text.startswith("5 problems") and "Budget lab" in text and "and 1 more: tenure status --all" in text
    assert (await paste("tenure status --all")).text.count(" failed ") == 4


async def test_explain_suggests_the_same_raise(scene):
    await scene.lowered_cap()
    assert await scene.advice("Job mail is blocked") in (await paste("tenure explain mail")).commands


async def test_long_error_keeps_its_cause_and_hides_its_key(scene):
    error = (
        "ConnectionError: HTTPConnectionPool(host='127.0.0.1', port=9): Max retries exceeded with url: "
        "/x?api_key=hunter2 (Caused by NewConnectionError(\"HTTPConnection(host='127.0.0.1', port=9): "
        'Failed to establish a new connection: [Errno 111] Connection refused"))'
    )
    await scene.define(retry={"attempts_max": 3, "initial_ms": 100})
    await scene.queue()
    for _ in range(3):
        await scene.agent.fail(await scene.agent.claim("mail"), error, retryable=True)
    text = (await paste(await scene.advice("(ConnectionError: 127.0.0.1:9: Connection refused)"))).text
    assert "Attempts 1-3" in text and "api_key=***" in text and "hunter2" not in text


async def test_status_masks_a_key_in_an_error(scene):
    await scene.agent.fail(await scene.start(), "GET /x?api_key=hunter2", retryable=False)
    assert "(GET /x?api_key=***)" in (await paste("tenure status")).text


async def test_deferral_is_no_error(scene):
    await scene.agent.fail(await scene.start(), "no stock", retryable=True, not_now=True, retry_after_ms=300_000)
    text = (await paste("tenure explain mail")).text
    assert "reason    no stock" in text and "error" not in text


@pytest.mark.gate
async def test_group_names_its_jobs_and_leads_to_their_retry(scene):
    for name in ("to-a", "to-b", "to-c", "to-d"):
        await scene.define(name)
        await scene.agent.fail(await scene.start(name), "closed", retryable=False)
    assert "; also to-b, to-c and 1 more" in (await paste("tenure status")).text
    preview = await scene.advice("4 jobs failed")
    flags = (await paste(preview)).text.partition("replace --dry-run with: ")[2].splitlines()[0]
    assert "4 queued again" in (await paste(preview.replace("--dry-run", flags))).text


@pytest.mark.process
async def test_chain_of_commands_repairs_a_clock_jump(scene, tmp_path):
    await scene.clock_was_ahead()
    await scene.advice("A clock was ahead")
    [chain] = re.findall("`(tenure .*)`", (await paste("tenure status")).text)
    script = f'tenure() {{ {shlex.quote(sys.executable)} -m sidecar "$@"; }}; {chain}'
    shell = await asyncio.create_subprocess_shell(script, cwd=tmp_path)
    assert await shell.wait() == 0
    assert "A clock was ahead" not in (await paste("tenure status")).text


@pytest.mark.gate
async def test_notification_of_crashes_advises_no_retry(scene):
    await scene.crashed()
    runtime = scene.cluster.leader.runtime
    [row] = runtime.proposer.machine.held("default", 2)
    held = Notification(
        number=1, target="https://hooks.example", what=NEEDS_REVIEW, tenant=row.tenant, job=row.job, owner="",
        runbook_url="", wall_ms=0, since_ms=0, due_ms=row.due_ms, sequence=row.sequence, attempt=row.attempt,
        reason=row.reason,
    )  # fmt: skip
    diagnosed = diagnose(runtime.proposer.machine, StoryReader(runtime).tell, [held])
    text = json.loads(render(diagnosed, Sender(0)).body)["text"]
    assert "it probably crashes each replica" in text and "Actions: Give up." in text and "retry" not in text.lower()


@pytest.mark.gate
async def test_explain_shows_the_second_crash_before_a_newer_trigger(scene):
    await scene.losing(0)
    for _ in range(2):
        await die_in_a_run(scene.cluster, "mail")
    await scene.queue()
    text = (await paste("tenure explain mail")).text
    assert "may be crashing its replicas" in text and "tenure pause default/mail" in text and "by itself" not in text, (
        text
    )
