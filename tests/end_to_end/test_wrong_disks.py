"""Real voters with mutual TLS that start on an old copy, a replaced disk or an empty directory."""

import pytest

from sidecar.tls.issue import write_certificates
from tests.support.disks import MARKED, Disks

pytestmark = pytest.mark.process


@pytest.fixture
def disks(tmp_path, capsys):
    authority, *issued = write_certificates(tmp_path / "certs", "c1", {name: [] for name in ("n1", "n2", "n3")})
    made = Disks(tmp_path, capsys, insecure="false", peer_tls_ca=authority.certificate, bootstrap_listen_ms=0)
    for node, certificate in zip(made.nodes.values(), issued, strict=True):
        node.settings |= {"peer_tls_cert": certificate.certificate, "peer_tls_key": certificate.key}
    with made.started():
        yield made


def test_rolled_back_follower_catches_up_and_votes(disks):
    disks.copy("n3")
    token = disks.take_token("n3")
    disks.swap("n3")
    disks.start("n3")
    disks.ready()
    disks.kill("n2")
    assert disks.take_token("n3") > token


@pytest.mark.parametrize("old", ["copy", "replaced disk"])
def test_outdated_disk_grants_no_token_twice(disks, old):
    if old == "copy":
        disks.copy("n3")
    else:
        disks.swap("n3")
    disks.restart("n3")
    disks.take_token("n2")
    disks.kill("n2")
    token = disks.take_token("n3")
    disks.kill("n1")
    disks.swap("n3")
    disks.start("n2")
    for _ in range(2):
        disks.kill("n3")
        disks.start("n3")
        disks.reports("n3", f"{MARKED} (n2 remembers")
    assert "start any voter that is down" in disks.wait_for("n2", f"Node n3 is not ready: its {MARKED}")

    disks.start("n1")
    disks.ready()
    assert disks.take_token("n3") > token and disks.list_marked() == ["n3"]


def test_two_late_mounts_condemn_no_disk(disks):
    token = disks.take_token("n1")
    disks.swap("n2", "n3")
    disks.start("n2", "n3")
    disks.reports("n1", "the data of n2, n3 is gone")
    disks.swap("n2", "n3")
    disks.start("n2", "n3")
    disks.ready()
    assert disks.take_token("n2") > token and not disks.list_marked()


def test_status_names_too_many_wrong_disks_and_the_way_out(disks):
    for name in ("n2", "n3"):
        disks.copy(name)
        disks.restart(name)
    token = disks.take_token("n1")
    disks.swap("n2", "n3")
    disks.start("n2")
    disks.reports("n2", MARKED)
    disks.start("n3")
    for name in disks.nodes:
        text = disks.wait_for(name, "the data of n2, n3 is gone or outdated")
        assert "their newest data directories" in text and "A majority is lost for good" in text

    disks.swap("n2")  # One newer disk restores the majority, which heals the other.
    disks.start("n2")
    disks.ready()
    assert disks.take_token("n3") > token
