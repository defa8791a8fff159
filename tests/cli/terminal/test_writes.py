"""Commands that write, on three sidecar processes, two of which freeze during the command and then return."""

from __future__ import annotations

import asyncio
import json
import shlex
import signal
import subprocess
import sys

import pytest

from tests.cli.shell import Output, Shell
from tests.support.sidecars import START_S, all_ready, three
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

# The command line, which freezes two sidecars "before" or "after" its first write, or also gets a Ctrl-C.
FREEZING = """
import asyncio, os, signal, sys
from sidecar.cli import main
from sidecar.cli.terminal import stale

when, *pids = sys.argv.pop(1).split()
call = stale.call

def freeze():
    for pid in pids:
        os.kill(int(pid), signal.SIGSTOP)

async def call_and_freeze(target, channel, request):
    if not getattr(request, "request_id", "") or getattr(request, "dry_run", False):
        return await call(target, channel, request)
    if when != "after":
        freeze()
    if when == "interrupt":
        asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGINT)
    response = await call(target, channel, request)
    freeze()
    return response

stale.call = call_and_freeze
main()
"""
JOB = '{owner: a, runbook_url: "https://example.org/r", schedule: manual, name: '
FILE = f"""
budgets:
  - {{name: lab, usd: 10/month}}
jobs:
  - {JOB}mail}}
  - {JOB}report}}
  - {JOB}bulk-a}}
  - {JOB}bulk-b}}
  - {JOB}refund, approval: {{required: always}}}}
"""


class Outage:
    def __init__(self, nodes):
        self._nodes = nodes
        self.shell = Shell(nodes["n1"].address, "default")

    def tenure(self, line, **how):
        return self.shell.tenure(f"{line} --timeout 60s", **how)

    def run(self, line, when="before"):
        """Run a command on the leader while its followers freeze. Return once the cluster is back."""
        leader = self._nodes[self.tenure("status --json").json()["leader_id"]]
        others = [each for each in self._nodes.values() if each is not leader]
        plan = " ".join([when, *(str(each.process.pid) for each in others)])
        command = [sys.executable, "-c", FREEZING, plan, *shlex.split(line), "--address", leader.address]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        finally:
            for each in others:
                each.signal(signal.SIGCONT)
        probe = [sys.executable, "-m", "sidecar", "audit", "--json", "--address", self.shell.address]
        wait_until(lambda: subprocess.run(probe, capture_output=True, check=False).returncode == 0, START_S)
        return Output(done.returncode, done.stdout + done.stderr)


@pytest.fixture(scope="module")
def outage(tmp_path_factory):
    folder = tmp_path_factory.mktemp("w")
    nodes = three(folder, election_min_ms=1_500, election_max_ms=2_500)
    try:
        for each in nodes.values():
            each.start()
        asyncio.run(all_ready(list(nodes.values())))
        (folder / "jobs.yaml").write_text(FILE)
        outage = Outage(nodes)
        outage.tenure(f"job apply -f {folder}/jobs.yaml --reason new")
        yield outage
    finally:
        for each in nodes.values():
            each.kill()


def assert_open(output, status=3):
    assert output.status == status and "may still take effect" in output.text, output.text
    assert "failed" not in output.text and "not applied" not in output.text


def test_unknown_trigger_is_listed_by_its_check(outage):
    output = outage.run("job trigger mail --payload 1 --reason first")
    assert_open(output)
    assert "repeat the command only if" in output.text
    listed = outage.shell.paste(output.command("audit")).text.count("first")
    assert listed == len(outage.tenure("job occurrences mail --json").json())


def test_applied_trigger_is_not_denied_when_its_lookup_fails(outage):
    output = outage.run("job trigger report --reason test", "after")
    assert output.status == 3 and "1 change took effect" in output.text and "not applied" not in output.text
    assert len(outage.tenure("job occurrences report --json").json()) == 1


def test_repeated_raise_applies_once(outage):
    line = "budget raise lab --usd 5 --for 1h --reason test"
    output = outage.run(f"{line} --json")
    error = json.loads(output.text)["error"]
    assert (output.status, error["outcome"]) == (3, "indefinite") and "safe to repeat" in error["todo"]
    outage.tenure(line)
    assert outage.tenure("budget show lab --json").json()["uses"][0]["raised"] == 5_000_000


def test_repeated_approval_names_the_one_that_took_effect(outage):
    outage.tenure("job trigger refund --reason test")
    wait_until(lambda: outage.tenure("approval ls --json").json(), START_S)
    line = f"approval approve {outage.tenure('approval ls --json').json()[0]['approval_id']} --reason fine"
    assert_open(outage.run(line))
    if outage.tenure("approval ls --json").json():  # A new leader has dropped the entry.
        outage.tenure(line)
    text = outage.tenure(line, status=1).text
    assert "your earlier DecideApproval of refund took effect" in text and "rejected" not in text


def test_only_a_repeat_names_an_earlier_change(outage):
    outage.tenure("pause mail --reason test")
    outage.tenure("resume mail --reason fixed")
    assert "took effect" in outage.tenure("resume mail --reason fixed", status=1).text
    assert "took effect" not in outage.tenure("resume report --reason fixed", status=1).text


def test_unknown_bulk_change_is_not_counted_as_failed(outage):
    assert_open(outage.run("job delete 'bulk-*' --yes --reason test"))


def test_interrupted_write_may_still_take_effect(outage):
    output = outage.run("pause report --reason test", "interrupt")
    assert_open(output, 130)
    outage.shell.paste(output.command("audit"))
