"""Real nodes that start with an expired certificate or CA."""

from __future__ import annotations

import datetime
import re
import shlex
import shutil
import socket
from contextlib import chdir

import pytest

from sidecar.cli.app import run
from sidecar.dev.ports import free_ports
from sidecar.tls.issue import write_certificates
from tests.support.sidecars import START_S, Process
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

# The file that ``config init`` of release 0.5.0 writes, without its directories.
SETTINGS = """
node_id = "n1"
cluster_id = "c1"
peers = "n1=127.0.0.1:{0}"
bootstrap = true
peer_listen = "127.0.0.1:{0}"
peer_tls_cert = "n1.pem"
peer_tls_key = "n1.key"
peer_tls_ca = "ca.pem"
grpc_listen = "127.0.0.1:{1}"
grpc_tls_cert = "n1.pem"
grpc_tls_key = "n1.key"
grpc_tls_client_ca = "ca.pem"
"""


class Installed(Process):
    def __init__(self, folder, capsys):
        self.ports = free_ports(2)
        self.certs = folder / "certs"
        self.capsys = capsys
        from_file = dict.fromkeys(("node_id", "cluster_id", "bootstrap", "insecure"))
        config = self.certs / "tenure.toml"
        super().__init__(folder, "n1", {"n1": self.ports[0]}, config=config, bootstrap_listen_ms=0, **from_file)
        self.issue(days_ago=0)

    def issue(self, days_ago):
        shutil.rmtree(self.certs, ignore_errors=True)
        then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days_ago)
        write_certificates(self.certs, "c1", {"n1": ["127.0.0.1"]}, clients={"ann": ("*", "admin")}, now=then)
        self.settings["config"].write_text(SETTINGS.format(*self.ports))

    def serve(self):
        self.start()
        wait_until(self._opens_sessions, START_S)

    def fail_to_start(self):
        self.start()
        assert self.process.wait(START_S) == 4
        return next(each["error"] for each in self.events() if each["event"] == "cannot start")

    def cli(self, line):
        status = run([*line.split(), "--address", self.address])
        return status, " ".join("".join(self.capsys.readouterr()).split())

    def check(self):
        flags = [f"--{name.replace('_', '-')}={self.settings[name]}" for name in ("config", "data_dir", "socket")]
        return run(["config", "check", *flags]), " ".join(self.capsys.readouterr().err.split())

    def count_open_ports(self):
        count = 0
        for port in self.ports:
            with socket.socket() as probe:
                count += probe.connect_ex(("127.0.0.1", port)) == 0
        return count


@pytest.fixture
def node(tmp_path, capsys):
    node = Installed(tmp_path, capsys)
    yield node
    node.kill()


def add_member(node):
    return node.cli(f"cluster add n2 127.0.0.1:{free_ports(1)[0]} --reason growth")


@pytest.mark.parametrize("days_ago", [91, 400], ids=["certificate", "ca"])
def test_single_node_serves_and_listens_after_renewal(node, days_ago):
    node.serve()
    node.kill()
    node.issue(days_ago)
    stopped = node.check()
    node.serve()
    status, warning = node.check()
    assert (status, warning) == stopped and status == 0 and "This single node starts" in warning
    assert node.count_open_ports() == 0
    assert re.search("peer_listen is closed.*grpc_listen is closed", node.cli("status")[1])
    status, error = add_member(node)
    assert status and "it expired" in error

    (logged,) = (each["why"] for each in node.events() if each["level"] == "error")
    with chdir(node.certs):
        assert run(shlex.split(re.search("'tenure (.*?)'", logged)[1])) == 0
        wait_until(lambda: "the TLS listeners are open" in node.log.read_text(), START_S)
        tls = ["--tls-ca=ca.pem", "--tls-cert=ann.pem", "--tls-key=ann.key"]
        assert run(["cluster", "members", f"--address=127.0.0.1:{node.ports[1]}", *tls]) == 0
    assert node.count_open_ports() == 2
    wait_until(lambda: not re.search("is closed|expired at", node.cli("status -o wide")[1]))
    assert add_member(node)[0] == 0


@pytest.mark.parametrize("in_snapshot", [False, True])
def test_grown_node_fails_although_settings_name_one(node, in_snapshot):
    node.serve()
    assert add_member(node)[0] == 0
    if in_snapshot:
        assert node.cli("cluster snapshot")[0] == 0
    node.issue(days_ago=91)
    running = node.check()
    node.kill()
    assert node.check() == running and running[0] == 2
    for error in (running[1], node.fail_to_start()):
        assert "its cluster also has n2" in error and "tenure certs --renew" in error


def test_empty_node_does_not_bootstrap_without_listening(node):
    node.issue(days_ago=91)
    assert node.check()[0] == 2
    assert "data directory is empty" in node.fail_to_start()


def test_expiry_hides_no_other_fault(node):
    node.serve()
    node.kill()
    other = (node.certs / "ca.pem").read_bytes()
    node.issue(days_ago=91)
    (node.certs / "ca.pem").write_bytes(other)
    assert node.check()[0] == 2
    assert "not signed by the CA" in node.fail_to_start()
