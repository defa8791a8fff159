"""The capacity for records that a cluster gets from its voters' disks."""

from types import SimpleNamespace as Fake

import pytest

from sidecar.config.settings import Settings
from sidecar.core import commands as c
from sidecar.core.jobs import sealing
from sidecar.core.jobs.runs.commands import Call, CallState
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.machine import Machine
from sidecar.duties.vitals import PeerReport, Vitals
from sidecar.server.disk_guard import DiskGuard
from tests.core.job_world import World

GB = 10**9


class Cluster:
    def __init__(self, level=LEVEL, stored_bytes=0):
        settings = Settings(node_id="n1")
        empty = Machine()
        empty.usage["record_disk_bytes"].add("t", stored_bytes)
        self.machine = Fake(
            level=level, limits=settings.limits, usage=empty.usage, count_in_memory=empty.count_in_memory
        )
        self.vitals = Fake(sent=Vitals(disk_free_bytes=100 * GB, data_bytes=1), reports={})
        self.voters = ["n1", "n2", "n3"]
        node = Fake(latest_roster=lambda: Fake(voters=self.voters))
        self.guard = DiskGuard(Fake(proposer=self, vitals=self.vitals, node=node, settings=settings))
        self.report("n2", 100 * GB)
        self.report("n3", 3 * GB)

    def report(self, node, free_bytes, data_bytes=1):
        self.vitals.reports[node] = PeerReport(Vitals(disk_free_bytes=free_bytes, data_bytes=data_bytes), 0)

    def settle(self):
        self.machine.limits = self.guard.fit(self.machine.limits)
        assert self.guard.fit(self.machine.limits) == self.machine.limits
        return self.machine.limits.record_disk_bytes_max


def test_smallest_voter_has_space_for_two_copies():
    cluster = Cluster()
    assert 0.7 * GB < cluster.settle() < 1 * GB
    cluster.report("learner", GB // 2)
    assert cluster.settle() > 0.7 * GB


def test_own_data_and_small_changes_keep_the_capacity():
    cluster = Cluster()
    capacity = cluster.settle()
    cluster.report("n3", 2 * GB - 20_000_000, data_bytes=GB)
    assert cluster.settle() == capacity


def test_absent_voter_lets_the_capacity_only_shrink():
    cluster = Cluster()
    capacity = cluster.settle()
    del cluster.vitals.reports["n3"]
    assert cluster.settle() == capacity
    cluster.report("n2", GB)
    assert cluster.settle() < capacity / 2
    cluster.report("n2", 100 * GB)
    assert cluster.settle() < capacity / 2
    cluster.voters.remove("n3")
    assert cluster.settle() > 35 * GB


def test_level_waits_until_the_stored_keys_fit():
    cluster = Cluster(level=10, stored_bytes=GB)
    assert cluster.guard.fit(cluster.machine.limits) == cluster.machine.limits
    assert "need 1,000 MB, and the disk of n3" in cluster.guard.describe_obstacle(11)
    del cluster.vitals.reports["n3"]
    assert "n3 must first report" in cluster.guard.describe_obstacle(11)
    cluster.report("n3", 5 * GB)
    assert not cluster.guard.describe_obstacle(11)


def test_level_waits_until_the_history_fits():
    cluster = Cluster(level=10)
    assert not cluster.guard.describe_obstacle(11)
    cluster.machine.usage["occurrences"].add_in_history("t", 300_000)
    assert "need 900 MB, and the disk of n3" in cluster.guard.describe_obstacle(11)


@pytest.mark.parametrize("size", [0, 700, 20_000])
def test_sealed_history_takes_no_more_than_its_estimate(size, monkeypatch):
    monkeypatch.setattr(sealing, "RECENT_MAX", 0)
    world = World(level=10)
    for _ in range(5):
        world.trigger(payload=bytes(size))
        world.step("draft", bytes(size))
        for number, name in enumerate("abc", 1):
            world.effect(name)
            call = Call(number=number, kind=1, state=CallState.REUSED, key=world.key(name), name=name)
            world.do(c.ReportCalls(**world.holder, calls=(call,)))
        world.fail(retryable=False)
    guard = DiskGuard(Fake(proposer=world))
    estimate = world.machine.usage["record_disk_bytes"].total + guard._estimate_history()
    world.upgrade(LEVEL)
    world.wait(1_000)
    assert not world.machine.usage["occurrences"].in_history
    assert estimate / 3 < world.machine.usage["record_disk_bytes"].total <= estimate
