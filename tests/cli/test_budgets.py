"""A file with budgets through its life, and a program that reports its cost: processes against a real sidecar."""

import asyncio
import subprocess
import sys

import pytest
import tenure

from tests.cli.jobs import test_commands
from tests.cli.jobs.test_commands import CLEAN, ok, parsed, refused
from tests.services.cluster import Stubs
from tests.services.test_actions import asking
from tests.services.work import assigned, worker
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

address = test_commands.address
run = test_commands.run

FILE = """
budgets:
  - {name: research, usd: 10/month}
jobs:
  - {name: digest, owner: team-a, runbook_url: "https://example.org/r", schedule: manual, budget: research}
"""
UNANSWERED = """
import sys, threading, tenure
with tenure.connect_sync(sys.argv[1]) as client:
    @client.job("ask")
    def ask(run):
        run.spend(usd=0.25)
        with run.reserve(usd=0.5):
            pass
        threading.Event().wait()
    client.work()
"""


def test_applying_file_creates_and_changes_budgets(run, address, tmp_path):
    file = tmp_path / "jobs.yaml"
    apply = ("job", "apply", "-f", str(file))
    file.write_text(FILE)
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    tried = ok(run(*apply, "--dry-run"))
    assert "budget research: would be created" in tried
    assert "warning" not in tried
    assert "budget research: created" in ok(run(*apply))

    program = ("sh", "-c", 'echo usd=0.25 tokens=4000 >> "$TENURE_COST_FILE"')
    command = [sys.executable, "-m", "sidecar", "worker", "--address", address, "--job", "digest", "--", *program]
    with subprocess.Popen(command, env=CLEAN) as worker:
        try:
            ok(run("job", "trigger", "digest", "--reason", "test"))
            wait_until(lambda: "$0.25 and 4,000 tokens so far" in ok(run("job", "show", "digest")), 60)
        finally:
            worker.terminate()

    file.write_text(FILE.replace("10/", "20/").replace("team-a", "team-b"))
    review = ok(run(*apply, "-o", "markdown"))
    assert "-usd: 10/month\n+usd: 20/month" in review
    assert "tenure budget rollback default/research --to 1" in review
    assert "+usd: 10/month" in ok(run("job", "rollback", "digest", "--reason", "test"))
    assert parsed(run("budget", "ls", "--json"))[0]["uses"][0]["left"] == 9_750_000
    ok(run("budget", "rollback", "research", "--reason", "test"))
    assert "usd: 20/month" in ok(run("job", "export"))

    refused(run("budget", "delete", "research", "--reason", "test"), 1, "job digest names budget research")
    file.write_text("budgets: [{name: other, usd: 1/day}]")
    ok(run("job", "prune", "-f", str(file), "--yes"))
    assert parsed(run("budget", "ls", "--json")) == []


def test_fully_reserved_budget_is_not_exhausted(run, address, tmp_path):
    file = tmp_path / "jobs.yaml"
    file.write_text(FILE.replace("research", "tight").replace("digest", "wide"))
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    ok(run("job", "apply", "-f", str(file)))
    ok(run("job", "trigger", "wide", "--reason", "test"))
    shown = []
    with tenure.connect_sync(address) as client:

        @client.job("wide")
        def wide(attempt):
            with attempt.reserve(usd=10) as call:
                shown.extend([run("status", "--all", "-o", "wide").stdout, run("budget", "show", "tight").stdout])
                call.settle(usd=0)
            client.stop_work()

        client.work()
    status, budget = shown
    assert "agents" in status and "exhausted" not in status
    assert "$10" in budget and "budget raise" not in budget


def test_running_and_unconfirmed_costs_are_shown(run, address, tmp_path):
    file = tmp_path / "jobs.yaml"
    file.write_text(FILE.replace("research", "lab").replace("digest", "ask"))
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    ok(run("job", "apply", "-f", str(file)))
    ok(run("job", "trigger", "ask", "--reason", "test"))
    with subprocess.Popen([sys.executable, "-c", UNANSWERED, address], env=CLEAN) as agent:
        try:
            wait_until(lambda: "$0.75 ($0.50 unconfirmed)" in ok(run("budget", "ls")), 60)
            assert "$0.75 so far" in ok(run("job", "show", "ask"))
            assert "$0.75; $0.50 is unconfirmed (1 call ended without being settled)" in ok(run("explain", "ask"))
            settle = ("budget", "settle", "--not-billed", "--all-tenants", "--yes", "--reason", "test")
            assert "1 run left unchanged: still active" in ok(run(*settle))
            agent.kill()
            # The lost run's allowance may have been spent, so naming the other cause must not remove it.
            wait_until(lambda: "there are other causes too" in ok(run(*settle, "--cause", "unsettled")), 60)
            assert "1 run settled" in ok(run(*settle, "--cause", "unsettled,lost"))
            assert "$0.25 so far" in ok(run("job", "show", "ask")) and "unconfirmed" not in ok(run("budget", "ls"))
        finally:
            agent.kill()


def test_command_is_stopped_at_job_cost_cap(run, address, tmp_path):
    file = tmp_path / "jobs.yaml"
    apply = ("job", "apply", "-f", str(file))
    text = 'jobs: [{name: capped, owner: a, runbook_url: "https://example.org/r", schedule: manual, OPTIONS}]'
    file.write_text(text.replace("OPTIONS", "free: true, estimated_tokens: 5"))
    run("cluster", "upgrade", "--finish", "--reason", "test")
    refused(run(*apply), 2, "remove free")
    file.write_text(text.replace("OPTIONS", "free: true, max_cost_micros: 200_000"))
    ok(run(*apply))
    shown = ok(run("job", "show", "capped"))
    assert "$0.20 for each occurrence" in shown and "start under an exhausted budget" in shown
    file.write_text(ok(run("job", "export", "capped")))
    assert "free: true" in file.read_text() and "unchanged" in ok(run(*apply))

    program = ("sh", "-c", 'echo usd=0.25 >> "$TENURE_COST_FILE"; exec sleep 600')
    command = [sys.executable, "-m", "sidecar", "worker", "--address", address, "--job", "capped", "--", *program]
    with subprocess.Popen(command, env=CLEAN) as worker:
        try:
            ok(run("job", "trigger", "capped", "--reason", "test"))
            wait_until(lambda: "reached the job's cap" in ok(run("job", "show", "capped")), 60)
        finally:
            worker.terminate()
    assert "The job's cap is $0.20" in run("explain", "capped").stdout


def test_approval_request_shows_the_change_and_its_author(run, tmp_path):
    file = tmp_path / "jobs.yaml"
    job = 'jobs: [{name: pay, owner: o, runbook_url: "https://example.org/r", schedule: manual, %s}]'
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    for fields in ("approval: {required: after_change}", f'payload: "\\e[2J\\nestimate  $0{"x" * 200}end"'):
        file.write_text(job % fields)
        ok(run("job", "apply", "-f", str(file), "--actor", "ann"))
    ok(run("job", "trigger", "pay", "--reason", "test"))
    (listed,) = parsed(run("approval", "ls", "--json"))
    name = listed["approval_id"]
    for command in (("approval", "ls"), ("explain", "pay"), ("approval", "show", name)):
        shown = ok(run(*command))
        assert "WARNING   This change removes the approval" in shown
        assert 'revision 2 by an unknown user (unverified name "ann")' in shown
        assert 'approval.required: "after_change" -> (none)' in shown
        assert "\x1b" not in shown
        assert not any(line.strip().startswith("estimate  $0") for line in shown.splitlines())
        assert ("xend" in shown) == ("show" in command) != (f"tenure approval show default/{name}" in shown)


def test_action_is_shown_escaped_and_audited(run, address, tmp_path):
    file = tmp_path / "jobs.yaml"
    file.write_text('jobs: [{name: support, owner: o, runbook_url: "https://example.org/r", schedule: manual}]')
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    ok(run("job", "apply", "-f", str(file)))
    ok(run("job", "trigger", "support", "--reason", "test"))

    async def ask():
        stubs = Stubs(address)
        async with stubs.channel, worker(stubs, ["support"]) as agent:
            arguments = f'{{"note": "\x1b[2J\nfunction  harmless{"x" * 200}end"}}'
            await agent.do(2, **asking(await assigned(agent), *map(str, range(11)), arguments=arguments))

    asyncio.run(ask())
    name = next(each for each in parsed(run("approval", "ls", "--json")) if each["job"] == "support")["approval_id"]
    for command in (("approval", "ls"), ("explain", "support"), ("approval", "show", name)):
        shown = ok(run(*command))
        assert "function  refund" in shown and "\x1b" not in shown
        assert not any(line.strip(" |").startswith("function  harmless") for line in shown.splitlines())
        assert ("xend" in shown) == ("show" in command) != (f"tenure approval show default/{name}" in shown)
        assert (" more. To list them:" in shown) == ("explain" in command)
    ok(run("approval", "reject", name, "--reason", "too much"))
    assert f'rejected {name}: refund {{"note"' in ok(run("audit", "--object", "support"))
