"""A budget counts and stops the command of ``tenure worker``, against a real sidecar."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.cli.jobs import test_commands
from tests.cli.jobs.test_commands import CLEAN, ok, parsed
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

address = test_commands.address
run = test_commands.run

FILE = """
budgets:
  - {{name: {name}, usd: 1/month}}
jobs:
  - {{name: {name}, owner: a, runbook_url: "https://example.org/r", schedule: manual, budget: {name}, {more}}}
"""
# The command pays for as many calls as it can read lines from its first argument, a named pipe.
SPENDER = """
if [ -s "$TENURE_CHECKPOINT_FILE" ]; then cp "$TENURE_CHECKPOINT_FILE" "$TENURE_RESULT_FILE"; exit 0; fi
echo resumed > "$TENURE_CHECKPOINT_FILE"
while read -r cost; do echo "$cost" >> "$TENURE_COST_FILE"; done < "$0"
"""


@contextmanager
def spender(run, address, tmp_path, name, more=""):
    (file := tmp_path / "jobs.yaml").write_text(FILE.format(name=name, more=more))
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    ok(run("job", "apply", "-f", str(file)))
    command = [sys.executable, "-m", "sidecar", "worker", "--address", address, "--job", name, "--stop-wait", "0s"]
    os.mkfifo(pipe := tmp_path / "calls")
    with (
        open(pipe, "r+b", buffering=0) as calls,
        subprocess.Popen([*command, "--", "sh", "-c", SPENDER, str(pipe)], env=CLEAN) as worker,
    ):
        try:
            ok(run("job", "trigger", name, "--reason", "test"))
            yield calls
        finally:
            worker.terminate()


def spent(run, name):
    (budget,) = (each for each in parsed(run("budget", "ls", "--json")) if each["name"] == name)
    return budget["uses"][0].get("spent", 0)


def test_costs_are_counted_live_and_command_stops_at_cap(run, address, tmp_path):
    with spender(run, address, tmp_path, "lab") as calls:
        calls.write(b"usd=0.25\n")
        wait_until(lambda: spent(run, "lab") == 250_000, 60)
        calls.write(b"usd=0.5\nusd=0.5\n")
        wait_until(lambda: "lab has $0 left" in run("explain", "lab").stdout, 60)
        assert spent(run, "lab") == 1_250_000

        ok(run("budget", "raise", "lab", "--usd", "0.5", "--for", "1h", "--reason", "test"))
        wait_until(lambda: "succeeded" in ok(run("job", "occurrences", "lab")), 60)
        assert "resumed" in run("explain", "lab").stdout


def test_malformed_cost_counts_as_unconfirmed(run, address, tmp_path):
    with spender(run, address, tmp_path, "typo") as calls:
        calls.write(b"usd=null\nusd=0.25\n")
        wait_until(lambda: spent(run, "typo") == 250_000, 60)
    wait_until(lambda: spent(run, "typo") == 500_000, 60)
    assert "reported no usage" in ok(run("budget", "show", "typo"))
