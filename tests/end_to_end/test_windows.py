"""Errors on Windows. The tests simulate it by setting the platform's name and removing POSIX features."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from tests.support import sidecars

WINDOWS = """
import asyncio, grpc.aio, os, runpy, signal, socket, sys, sysconfig, uuid
sysconfig.get_config_vars()
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "pwd", "grp", "termios", "resource", "uvloop"]))
pair = socket.socketpair
socket.socketpair = lambda family=socket.AF_UNIX: pair(family)
del socket.AF_UNIX, os.fork, os.register_at_fork, os.getuid, os.geteuid
del signal.SIGHUP, signal.SIGPIPE, signal.SIGKILL, signal.SIGQUIT, signal.SIGTSTP
"""
AGENT = "import tenure; agent = tenure.Agent('shop'); print('defined')\n"


def run(program: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", WINDOWS + program]
    variables = base_environment() | environment
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=False)


def test_installation_does_not_need_uvloop() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    (marker,) = (each.marker for each in map(Requirement, project["dependencies"]) if each.name == "uvloop")
    assert marker and not marker.evaluate({"sys_platform": "win32"}) and marker.evaluate({"sys_platform": "darwin"})


@pytest.mark.process
@pytest.mark.parametrize(
    "program",
    [
        "from sidecar.__main__ import entry",
        *(f"runpy.run_module('{name}', run_name='__main__')" for name in ("sidecar", "tenure")),
    ],
)
def test_command_prints_one_line(program: str) -> None:
    done = run(program)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and "WSL 2" in line


@pytest.mark.process
@pytest.mark.parametrize(
    "use",
    [
        "agent.leader('poller')(lambda lease: None); agent.run()",
        "agent.job('a', schedule='manual', owner='b', runbook_url='https://c.example')(lambda run: None); agent.run()",
        "with agent.lease('report'): pass",
        "tenure.connect()",
        "import tenure.testing; tenure.testing.cluster().__enter__()",
    ],
)
def test_unix_socket_fails_at_first_use(use: str, tmp_path: Path) -> None:
    done = run(AGENT + use, TENURE_ADDRESS=f"unix:{tmp_path}/t.sock")
    assert done.returncode and done.stdout == "defined\n" and "WSL 2" in done.stderr.splitlines()[-1], done.stderr


@pytest.mark.process
def test_tcp_address_works_even_beside_a_socket() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with sidecars.running_sync(grpc_listen=address) as sidecar:
        done = run(AGENT + "with agent.lease('report'): print('held')", TENURE_ADDRESS=f"{sidecar.address},{address}")
    assert done.returncode == 0 and "held" in done.stdout, done.stderr
