"""When nodes report a lost majority. tests/end_to_end/test_restored.py checks the report of real processes."""

import re

import pytest

from sidecar.consensus.messages import Action
from sidecar.duties.lost_majority import LostMajority
from sidecar.duties.vitals import TEXT_MAX, PeerReport, Vitals
from tests.consensus.harness import Cluster
from tests.consensus.test_members import ask, learner
from tests.consensus.test_restored import TIMING, empty_cluster, moved_on, restore


def diagnoses(cluster):
    """Exchange health reports for a while, and return the voters that each node has ever called lost."""
    reports = {}
    found = {}
    checks = {host: LostMajority(host.name, host.node, reports) for host in cluster.running()}
    for _ in range(6):
        for host, check in checks.items():
            vitals = Vitals(
                not_ready=host.node.status().reason,
                awaits_admission=host.node.awaits_admission(),
                roster_index=host.node.latest_roster().index,
                lost_voters=check.diagnose(),
            )
            reports[host.name] = PeerReport(vitals, 0)
            if text := check.describe():
                assert len(text) <= TEXT_MAX
                found[host.name] = re.findall(r"n\d", text)
        cluster.run(200, step_ms=20)
    return found


def used_cluster(size):
    cluster = Cluster(size, **TIMING)
    cluster.propose(b"data")
    cluster.run_until(lambda: all(host.raft.is_voter() for host in cluster.running()))
    return cluster


def empty(cluster, names, **settings):
    for name in names:
        cluster.lose_disk(name)
    for name in names:
        cluster.restart(name, **settings)


@pytest.mark.gate
@pytest.mark.parametrize("bootstrap", [False, True])
@pytest.mark.parametrize(("size", "count"), [(3, 2), (4, 2), (5, 3), (5, 4)])
@pytest.mark.parametrize("leader_survives", [False, True])
def test_every_node_names_the_emptied_majority(size, count, bootstrap, leader_survives):
    cluster = used_cluster(size)
    hosts = cluster.followers() if leader_survives else [cluster.leader(), *cluster.followers()]
    lost = sorted(host.name for host in hosts[:count])
    empty(cluster, lost, bootstrap=bootstrap)
    assert diagnoses(cluster) == dict.fromkeys(cluster.names, lost)


def test_majority_restored_from_old_backup_is_lost():
    cluster = moved_on()
    restore(cluster, "n2")
    restore(cluster, "n3")
    assert diagnoses(cluster) == {name: ["n2", "n3"] for name in cluster.names}


@pytest.mark.parametrize(("size", "lost"), [(3, []), (3, ["n2"]), (5, ["n2", "n3"])])
def test_emptied_minority_and_stopped_voter_are_no_loss(size, lost):
    cluster = used_cluster(size)
    cluster.crash("n1")
    empty(cluster, lost)
    assert not diagnoses(cluster)


@pytest.mark.parametrize("restored", [False, True])
def test_stalled_first_start_is_no_loss(restored):
    cluster = empty_cluster()
    cluster.cut("n2", "n3")
    for name in cluster.names:
        restore(cluster, name) if restored else cluster.restart(name, bootstrap=True)
    assert not diagnoses(cluster)
    assert [host.name for host in cluster.running() if host.raft.is_voter()] == ["n1"]


def test_outdated_membership_gives_no_diagnosis():
    cluster = used_cluster(3)
    cluster.crash("n3")
    for name in ("n4", "n5"):
        learner(cluster, name)
        ask(cluster, Action.PROMOTE, name)
    cluster.crash("n5")
    for name in ("n1", "n2"):
        cluster.lose_disk(name)
    for name in ("n1", "n2", "n3"):
        cluster.restart(name, peers=tuple(sorted({"n1", "n2", "n3"} - {name})))
    assert len(cluster["n3"].raft.roster.voters) == 3
    assert not diagnoses(cluster)


def test_outdated_reports_give_no_diagnosis():
    reports = dict.fromkeys(("n2", "n3"), PeerReport(Vitals(not_ready="empty", awaits_admission=True), 0))
    check = LostMajority("n1", used_cluster(3)["n1"].node, reports)
    assert check.diagnose() == check.diagnose() == ()
