"""Links use the dashboard's real address, or no secret is created."""

from __future__ import annotations

import contextlib
import json
import socket
import urllib.request

import pytest

from sidecar.cli.app import run
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.web.server import DashboardServer
from tests.support import sidecars
from tests.support.waiting import wait_until


@pytest.fixture
def start(tmp_path, capsys, monkeypatch):
    """Return a function that starts a sidecar, and returns a function that runs commands against it."""
    monkeypatch.delenv("TENURE_PAGE", raising=False)

    def start_sidecar(**settings):
        node = sidecars.one(tmp_path, **settings)
        node.start()
        stack.callback(node.kill)

        def tenure(line):
            status = run(["--address", node.address, "--timeout", "60s", "--json", *line.split()])
            printed = capsys.readouterr()
            return json.loads(printed.err if status else printed.out)

        def has_started():
            status = tenure("status")
            level = status.get("feature_level", {}).get("level")
            return level == LEVEL and status["ready"] and status["dashboard"]["problem"] != "it has not started"

        wait_until(has_started, sidecars.START_S)
        return tenure

    with contextlib.ExitStack() as stack:
        yield start_sidecar


@pytest.mark.process
def test_link_uses_bound_port_and_can_be_revoked(start):
    (port,) = free_ports(1)
    tenure = start(page_listen="127.0.0.1:0", grpc_listen=f"127.0.0.1:{port}")
    made = tenure("dashboard --all-tenants")
    with urllib.request.urlopen(made["link"], timeout=60) as response:
        assert b"<title>Tenure</title>" in response.read()
    assert tenure(f"auth token revoke {made['token']} --reason test") == {"revoked": made["token"]}

    error = tenure(f"dashboard --address 127.0.0.1:{port}")["error"]
    assert made["link"].partition("/#")[0] in error["message"] and "--at" in error["todo"]
    assert tenure("auth token ls") == []

    tenure("auth token create board --role viewer --reason test --all-tenants")
    assert tenure("auth token revoke board --reason test")["error"]["todo"] == "repeat the command with --all-tenants"
    assert tenure("auth token revoke board --reason test --all-tenants") == {"revoked": "board"}
    assert tenure("auth token revoke board --reason test")["error"]["reason"] == "TOKEN_NOT_FOUND"


@pytest.mark.process
@pytest.mark.parametrize("problem", ["could not listen", "turned off"])
def test_without_a_dashboard_no_secret_is_created(start, problem):
    with socket.create_server(("127.0.0.1", 0)) as other:
        tenure = start(page_listen="" if problem == "turned off" else f"127.0.0.1:{other.getsockname()[1]}")
    for line in ("dashboard", "approval link a1"):
        error = tenure(line)["error"]
        assert (error["reason"], error["exit_status"]) == ("NO_DASHBOARD", 1) and problem in error["message"]
    assert tenure("auth token ls") == []
    assert tenure("dashboard --at https://tenure.example/")["link"].startswith("https://tenure.example/#token=")


@pytest.mark.parametrize(
    ("bound", "hosts", "url"),
    [
        ("0.0.0.0", (), "http://127.0.0.1:9"),
        ("::", (), "http://[::1]:9"),
        ("192.0.2.1", ("192.0.2.1",), "http://192.0.2.1:9"),
        ("192.0.2.1", ("tenure.example",), ""),
    ],
)
def test_dashboard_url_is_derived_from_bound_address(bound, hosts, url):
    server = DashboardServer(None, "default", hosts)
    server.host = bound
    server.port = 9
    found, problem = server.locate()
    assert found == url and ("page_hosts" in problem) == (not url)
