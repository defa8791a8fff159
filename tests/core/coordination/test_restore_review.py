"""After a restore, the cluster awaits an operator's review, whether or not it has jobs."""

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.restored import Restored
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.machine import Machine

WHO = {"actor": "ann", "reason": "test"}


class Cluster:
    """A machine without jobs, which loads its own snapshot after each command."""

    def __init__(self, kind, level=LEVEL):
        self.machine = kind()
        self.now_ms = 1_000
        self.do(c.SetLevel(level=level, release=RELEASES[level], actor="ann"))
        self.connect()

    def do(self, command):
        self.now_ms += 1
        result, _ = self.machine.apply(c.Stamp(self.now_ms, self.now_ms), c.Request(command=command))
        self.machine.restore(b"".join(self.machine.capture().encode()))
        return result

    def connect(self):
        self.session = self.do(c.OpenSession(tenant="t", suffix="a", ttl_ms=60_000)).session

    def restore(self):
        self.machine.mark_restored(Restored("restore", "restored"))
        self.connect()

    def stop(self, mode, **options):
        return self.do(c.SetSwitch(mode=mode, tenant="", job="", **WHO, **options)).switch

    def resume(self):
        self.do(c.ClearSwitch(tenant="", switch=self.machine.effective_switch("", "").switch, **WHO))

    @property
    def review(self):
        return self.machine._switches.awaits_review("t")


@pytest.fixture(params=[Coordinator, Machine])
def cluster(request):
    return Cluster(request.param)


@pytest.mark.parametrize("mode", [None, *c.SwitchMode])
def test_review_lasts_from_restore_to_resume(cluster, mode):
    if mode is not None:
        cluster.stop(mode, expires_after_ms=5_000)
    assert cluster.review is None
    cluster.restore()
    cluster.now_ms += 10_000
    cluster.do(c.Tick())
    assert cluster.review.mode is (mode if mode is c.SwitchMode.KILL else c.SwitchMode.PAUSE)
    cluster.resume()
    assert cluster.review is None
    cluster.stop(c.SwitchMode.PAUSE)
    assert cluster.review is None


@pytest.mark.parametrize("mode", c.SwitchMode)
def test_replacing_the_pause_continues_the_review(cluster, mode):
    cluster.restore()
    switch = cluster.stop(mode)
    assert cluster.review.switch == switch
    cluster.restore()
    assert cluster.review is not None


def test_level_10_knows_no_review():
    cluster = Cluster(Machine, level=10)
    cluster.restore()
    assert cluster.machine.effective_switch("", "") is None
