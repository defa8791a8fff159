"""A sidecar notifies systemd once it listens. A socket of the test stands in for systemd's."""

import socket
import sys

import pytest

from scripts.relays import relay_environment
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from sidecar.dev.state_dir import StateDir
from sidecar.server.process import Status
from sidecar.server.systemd import notify_started
from sidecar.tls.issue import write_certificates
from tests.support.sidecars import START_S, one, running_relay, three


@pytest.fixture
def systemd(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.settimeout(START_S)
        yield listener


@pytest.fixture
def start(systemd, request):
    def start(node):
        request.addfinalizer(node.kill)
        node.start(environment=base_environment() | {"NOTIFY_SOCKET": systemd.getsockname()})
        return node

    return start


def is_listening(sidecar):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(sidecar.address.removeprefix("unix:")) == 0


@pytest.mark.process
def test_voter_notifies_without_a_majority(tmp_path, systemd, start):
    node = start(three(tmp_path)["n1"])
    assert systemd.recv(64) == b"READY=1"
    assert is_listening(node)


@pytest.mark.process
async def test_relay_notifies_without_a_voter(tmp_path, systemd):
    state = StateDir(tmp_path / "state")
    state.open(keep=False)
    try:
        write_certificates(state.certificates, "c", {"n1": []})
        settings = relay_environment(state, "c", [f"127.0.0.1:{free_ports(1)[0]}"])
        async with running_relay("r", state, settings | {"NOTIFY_SOCKET": systemd.getsockname()}) as relay:
            assert systemd.recv(64) == b"READY=1"
            assert is_listening(relay)
    finally:
        state.close(keep=False)


@pytest.mark.process
async def test_failed_start_sends_no_notification(tmp_path, systemd, start):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        node = start(one(tmp_path, http_listen=f"127.0.0.1:{busy.getsockname()[1]}"))
        assert await node.ended() == Status.LISTEN
    systemd.setblocking(False)
    with pytest.raises(BlockingIOError):
        systemd.recv(64)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
def test_abstract_socket_is_notified(tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{tmp_path}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{tmp_path}")
        notify_started()
        assert listener.recv(64, socket.MSG_DONTWAIT) == b"READY=1"


def test_missing_socket_only_warns(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "missing"))
    notify_started()
    assert "cannot notify systemd" in caplog.text
