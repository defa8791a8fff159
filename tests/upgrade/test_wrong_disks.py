"""Outdated and intact data directories beside the previous release."""

import pytest

from scripts.releases import LATEST
from tests.support.disks import Disks

pytestmark = pytest.mark.process


@pytest.fixture
def disks(tmp_path, capsys):
    return Disks(tmp_path, capsys)


@pytest.mark.parametrize("released", ["n1", "n3"], ids=["leader", "follower"])
def test_leader_heals_a_follower_of_the_other_release(disks, released):
    # A first leader of the previous release would keep a cluster of two releases below the oldest served level.
    disks.releases = dict.fromkeys(disks.nodes, LATEST)
    with disks.started():
        disks.releases = {released: LATEST}
        for name in disks.nodes:
            disks.restart(name)
        disks.let_first_lead()
        disks.take_token("n3")
        disks.copy("n3")
        token = disks.take_token("n3")
        disks.swap("n3")
        disks.start("n3")
        assert disks.take_token("n3") > token


def test_upgrades_and_rollbacks_mark_only_the_copy(disks):
    disks.releases = dict.fromkeys(disks.nodes, LATEST)
    with disks.started():
        disks.copy("n3")
        for release in (None, LATEST, None):
            disks.releases["n2"] = None
            disks.restart("n2")
            disks.releases["n3"] = release
            disks.restart("n3")
        assert not disks.list_marked()

        token = disks.take_token("n2")
        disks.kill("n1")
        disks.swap("n3")
        disks.start("n3")
        disks.reports("n3", "outdated")
        disks.kill("n2", "n3")
        disks.releases = dict.fromkeys(disks.nodes, LATEST)
        disks.start("n3")
        disks.reports("n3", "outdated")  # The mark outlasts a rollback.
        disks.start("n1", "n2")
        disks.ready()
        assert disks.take_token("n3") > token and disks.list_marked() == ["n3"]
