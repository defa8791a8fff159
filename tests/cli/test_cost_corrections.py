"""A wrong cost report and its correction: processes against a real sidecar."""

import re
import shlex
import subprocess
import sys

import pytest

from tests.cli.jobs import test_commands
from tests.cli.jobs.test_commands import CLEAN, ok, parsed, refused
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

address = test_commands.address
run = test_commands.run

FILE = """
budgets:
  - {name: all, fleet: true, usd: 1000/month}
  - {name: own, tenant: default, parent: all, usd: 10/month, all_jobs: true}
  - {name: own, tenant: acme, parent: all, usd: 10/month, all_jobs: true}
jobs:
  - {name: digest, tenant: default, owner: a, runbook_url: "https://example.org/r", schedule: manual}
  - {name: digest, tenant: acme, owner: b, runbook_url: "https://example.org/r", schedule: manual}
"""
AGENT = """
import sys, tenure
for tenant, usd in [("acme", 5000), ("default", 2), ("acme", 3)]:
    with tenure.connect_sync(sys.argv[1], tenant=tenant) as client:
        @client.job("digest")
        def digest(run):
            run.spend(usd=usd, tokens=70)
            client.stop_work()
        client.work()
"""


def test_wrong_cost_report_blocks_only_its_tenant_until_corrected(run, address, tmp_path):
    file = tmp_path / "jobs.yaml"
    file.write_text(FILE)
    ok(run("cluster", "upgrade", "--finish", "--reason", "test"))
    ok(run("job", "apply", "-f", str(file)))

    def trigger(tenant):
        ok(run("job", "trigger", "digest", "--tenant", tenant, "--reason", "test"))

    def await_fleet_spending(dollars):
        wait_until(lambda: parsed(run("budget", "ls", "--json"))[0]["uses"][0]["spent"] == dollars * 1_000_000, 60)

    with subprocess.Popen([sys.executable, "-c", AGENT, address], env=CLEAN) as agent:
        try:
            trigger("acme")
            trigger("default")
            await_fleet_spending(5_002)
            trigger("acme")
            shown = ok(run("budget", "show", "all", "--fleet"))
            assert "$4,990 by tenant acme" in shown
            assert "$988" in shown
            assert "budget raise" not in shown
            for total in ("$1", "$2"):
                advice = re.search(r"tenure (budget raise .*)", ok(run("budget", "show", "own", "--tenant", "acme")))
                # The waiting run needs $5,000, also after a smaller raise, which the next one replaces.
                assert "--usd 6000 " in advice[1]
                smaller = advice[1].replace("--usd 6000", f"--usd {total[1:]}")
                assert f"raised by {total} for" in ok(run(*shlex.split(smaller)))

            advice = re.search(r"tenure (budget settle .*)", shown)[1]
            settle = shlex.split(advice.replace("--usd 5000", "--usd 1"))
            assert "$5,000 -> $1, 70 tokens" in ok(run(*settle))
            assert agent.wait(60) == 0
        finally:
            agent.kill()

    listed = ok(run("budget", "ls"))
    assert "$994" in listed
    assert "overrun" not in listed
    assert "digest: $5,000 -> $1, 70 tokens" in ok(run("audit", "--tenant", "acme"))
    refused(run(*settle[:3], "--usd", "1", "--reason", "test"), 1, "check the run id and the tenant")
