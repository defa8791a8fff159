"""Outdated and intact data directories beside release 0.7.0, which neither reports nor remembers starts."""

import pytest

from tests.support.disks import Disks

pytestmark = pytest.mark.process


@pytest.fixture
def disks(tmp_path, capsys):
    return Disks(tmp_path, capsys)


def roll_back_follower(disks):
    disks.copy("n3")
    token = disks.take_token("n3")
    disks.swap("n3")
    disks.start("n3")
    return token


def test_new_leader_heals_a_released_follower(disks):
    disks.releases = {"n3": "0.7.0"}
    with disks.started():
        token = roll_back_follower(disks)
        assert disks.take_token("n3") > token


def test_follower_of_a_released_leader_reports_that_it_is_stuck(disks):
    disks.releases = {"n1": "0.7.0"}
    with disks.started():
        token = roll_back_follower(disks)
        for name in ("n1", "n2"):
            text = disks.wait_for(name, "Node n3 is not ready: cannot catch up")
            assert "(now 2 of 3)" in text and "restart the leader" in text
        assert disks.cli("n2", "status --all") == 1
        disks.restart("n1")
        assert disks.take_token("n3") > token


def test_upgrades_and_rollbacks_mark_only_the_copy(disks):
    disks.releases = dict.fromkeys(disks.nodes, "0.7.0")
    with disks.started():
        disks.copy("n3")
        for release in (None, "0.7.0", None):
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
        disks.releases = dict.fromkeys(disks.nodes, "0.7.0")
        disks.start("n3")
        disks.reports("n3", "cannot vote")  # The mark outlasts a rollback.
        disks.start("n1", "n2")
        disks.ready()
        assert disks.take_token("n3") > token and disks.list_marked() == ["n3"]
