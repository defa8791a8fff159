"""The lines that `agent.run()` prints in a program of its own."""

import logging
from contextlib import closing
from types import SimpleNamespace

import pytest
from tenure import testing
from tenure._session.serving.status_log import StatusLog

from tests.applications.replicas import Replicas
from tests.support.waiting import wait_until

PROGRAM = """
import asyncio, logging, os, sys, tenure

sys.stdout = None
agent = tenure.Agent("shop")

@agent.leader("poller")
async def poll(lease):
    exec(os.environ.get("IN_TERM", ""))
    await asyncio.Event().wait()
"""
RUN = PROGRAM + "agent.run()"


@pytest.fixture
def cluster():
    with testing.cluster() as cluster:
        yield cluster


@pytest.fixture
def replicas(cluster, tmp_path):
    with closing(Replicas(tmp_path, TENURE_ADDRESS=cluster.address)) as replicas:
        yield replicas


def stop_after(replica, text):
    replica.wait_for(text)
    replica.terminate()
    replica.wait()
    return replica.output.splitlines()


@pytest.mark.process
def test_leader_prints_each_change_once(cluster, replicas):
    token = cluster.take_lease("poller")
    replica = replicas.python("-c", RUN)
    replica.wait_for("waiting to lead")
    wait_until(lambda: cluster.sidecar.waiting.get("poller"))
    cluster.kill("poller")
    replica.wait_for("switched off")
    # That line can precede the cancellation of the wait. A grant to the old wait would use up a fencing token.
    wait_until(lambda: not cluster.sidecar.waiting["poller"])
    cluster.clear()
    replica.wait_for("waiting to lead", 2)
    cluster.free_lease("poller")
    lines = stop_after(replica, "leading")
    assert lines.pop(1).startswith("cannot lead poller for now")
    assert lines == [
        *["tenure: waiting to lead poller"] * 2,
        f"tenure: leading poller with fencing token {token + 1}",
        "tenure: no longer leading poller",
    ]


@pytest.mark.process
def test_worker_prints_its_jobs(replicas):
    job = 'agent.job("parcels", owner="a", runbook_url="https://example.org")(lambda run: None)\n'
    lines = stop_after(replicas.python("-c", PROGRAM + job + "agent.run()"), "serving")
    assert lines.count("tenure: serving parcels: 1 at once") == 1


@pytest.mark.process
def test_missing_sidecar_is_reported_once(cluster, replicas):
    replica = replicas.python("-c", RUN, TENURE_ADDRESS=f"{cluster.address}.missing")
    assert len(stop_after(replica, "waiting for a sidecar")) == 1


@pytest.mark.process
def test_later_basic_config_takes_over(replicas):
    configure = "logging.basicConfig(level='INFO', format='mine %(message)s'); logging.info('ready')"
    lines = stop_after(replicas.python("-c", RUN, IN_TERM=configure), "mine ready")
    assert [line for line in lines if "no longer" in line] == ["mine no longer leading poller"]


@pytest.mark.process
@pytest.mark.parametrize(
    "start",
    [
        "logging.basicConfig(); agent.run()",
        "logging.getLogger('tenure').setLevel('WARNING'); agent.run()",
        "logging.disable(); agent.run()",
        "asyncio.run(agent.work())",
    ],
)
def test_configured_or_embedded_agent_prints_nothing(replicas, start):
    replica = replicas.python("-c", PROGRAM + start, IN_TERM="print('ready', file=sys.stderr)")
    assert stop_after(replica, "ready") == ["ready"]


def test_unchanged_state_is_not_printed_again(monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("tenure"), "propagate", False)
    status = StatusLog(SimpleNamespace(post=lambda write, text: write(text)))
    status.prints = True
    for subject, state in ("a1", "b1", "a1", "a2", "a1"):
        status.report(subject, "%s%s", subject, state)
    assert capsys.readouterr().err == "tenure: a1\ntenure: b1\ntenure: a2\ntenure: a1\n"
