"""Notifications about unavailable voters: in virtual time, and from three real nodes."""

from __future__ import annotations

import base64
import json

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.duties.member_health import MemberHealth
from sidecar.duties.voters import VoterDuty
from tests.core.job_world import WHO
from tests.duties.test_certificates import FORMATS, receiver  # noqa: F401 - a fixture
from tests.support.bad_hosts import WAIT_S, Hosts
from tests.support.notifying import Notifying
from tests.support.receivers import CHATS, ROUTING_KEY, PagerDuty
from tests.support.waiting import wait_until

HEALTHY = MemberHealth("host:7070", is_voter=True)
LOST = HEALTHY._replace(connected=False, why_unreachable="no answer")
STUCK = HEALTHY._replace(not_ready="a disk write hangs", cannot_vote=True)


class Cluster(Notifying):
    def __init__(self, name="generic"):
        self.members = dict.fromkeys(("n1", "n2", "n3"), HEALTHY)
        self.proposed = 0
        super().__init__(OLDEST_SERVED)
        url = f"https://hooks.test/a#format={name}&routing_key={ROUTING_KEY}"
        self.do(c.SetWebhooks(tenant="", hooks=WebhookTargets(url, "", url), **WHO))

    def change_leader(self):
        super().change_leader()
        self.voters = VoterDuty(self, self, self.is_current_leader, lambda: self.members)

    def submit(self, command, done, **_):
        self.proposed += isinstance(command, c.ReportVoter)
        super().submit(command, done)

    def after(self, seconds, **members):
        """Let time pass with these members changed, and return all messages so far."""
        self.members |= members
        for _ in range(seconds // 2):
            self.voters.poll()
            self.run(2, step_ms=1_000)
        return [each.body for each in self.delivered]


@pytest.mark.gate
@pytest.mark.parametrize("name", ["generic", "pagerduty", *CHATS])
@pytest.mark.parametrize(("health", "cause"), [(LOST, b"no answer"), (STUCK, b"a disk write hangs")])
def test_one_message_despite_changes_of_leader(name, health, cause):
    cluster = Cluster(name)
    for seconds, count in ((200, 0), (96, 0), (30, 1), (400, 1)):
        assert len(cluster.after(seconds, n3=health)) == count
        cluster.change_leader()
    opened, ended = cluster.after(60, n3=HEALTHY)
    assert all(words in opened for words in (b"voter n3 is unavailable", b"7070", cause, b"tenure status"))
    assert (b"resolve" if name == "pagerduty" else b"voter n3 recovered") in ended
    assert cluster.proposed == 3 and not cluster.machine.open_alerts


def test_alertmanager_resolves_the_same_labels():
    cluster = Cluster("alertmanager")
    cluster.after(330, n3=LOST)
    (opened,), *_, (ended,) = map(json.loads, cluster.after(60, n3=HEALTHY))
    assert opened["labels"] == ended["labels"] and ended["endsAt"] < opened["endsAt"]
    assert (opened["labels"]["alertname"], opened["labels"]["voter"]) == ("TenureVoterUnavailable", "n3")


def test_voters_and_certificates_page_separately():
    cluster = Cluster("pagerduty")
    cluster.do(c.ReportCertificates(nodes=("n1",), reason="soon"))
    cluster.after(330, n2=STUCK, n3=LOST, n4=LOST)
    cluster.do(c.ReportCertificates(nodes=()))
    pager = PagerDuty()
    for body in cluster.after(60, n3=HEALTHY):
        pager.receive(body)
    assert (len(pager.pages), len(pager.open)) == (4, 2)


@pytest.mark.parametrize("down_s", [6, 280])
def test_rolling_restarts_send_nothing(down_s):
    cluster = Cluster()
    for node in [*cluster.members] * 2:
        cluster.after(60, **{node: HEALTHY._replace(not_ready="draining")})
        cluster.after(down_s, **{node: LOST})
        cluster.members[node] = HEALTHY
    assert not cluster.after(400) and not cluster.machine.voter_alerts.incidents
    assert bool(cluster.proposed) == (down_s > 10)


def test_crash_loop_is_one_incident():
    cluster = Cluster()
    for _ in range(20):
        cluster.after(30, n3=LOST)
        cluster.after(4, n3=HEALTHY)
    assert len(cluster.delivered) == 1


def test_removal_ends_the_incident():
    cluster = Cluster()
    cluster.after(330, n3=LOST)
    del cluster.members["n3"]
    opened, ended = map(json.loads, cluster.after(10))
    assert (opened["type"], ended["type"], ended["data"]["node"]) == ("voter.unavailable", "voter.recovered", "n3")
    assert "was removed" in ended["text"] and "recovered" not in ended["text"]


def test_long_cause_is_shortened():
    assert Cluster().after(330, n3=LOST._replace(why_unreachable="€" * 3_000))


def test_nothing_is_proposed_for_learners():
    cluster = Cluster()
    assert not cluster.after(400, n3=LOST._replace(is_voter=False)) and not cluster.proposed


@pytest.mark.process
def test_hung_leader_reaches_every_format(tmp_path, capsys, receiver):  # noqa: F811
    url, bodies = receiver
    key = tmp_path / "hooks.key"
    key.write_text(f"whsec_{base64.b64encode(bytes(32)).decode()}\n")
    hosts = Hosts(tmp_path, capsys, tenants=",".join(("default", *FORMATS)), hooks_allowed=url, hooks_key=key)
    with hosts.running(
        "from sidecar.core.extensions.notifications import voter_alerts as v; v.NOTIFY_AFTER_MS = 15_000"
    ):
        for name in FORMATS:
            target = f"{url}/{name}#format={name}&routing_key={ROUTING_KEY}"
            assert not hosts.cli("n1", f"tenant hooks {name} --on-failure {target} --on-recovery {target} --reason x")
        (tmp_path / "n1.hung").touch()
        hosts.write()
        wait_until(lambda: all(bodies.values()), WAIT_S)
        (tmp_path / "n1.hung").unlink()
        wait_until(lambda: len(bodies["generic"]) > 1, WAIT_S)
    for first, *_ in bodies.values():
        assert b"voter n1 is unavailable" in first and b"a disk write has not finished" in first
    assert [json.loads(each)["type"] for each in bodies["generic"]] == ["voter.unavailable", "voter.recovered"]
