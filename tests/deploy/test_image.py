"""The image's installation and directories, checked without a container runtime."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.deploy.test_example_manifests import ROOT, dockerfile
from tests.support.sidecars import one
from tests.support.waiting import wait_until

# OpenShift assigns such ids: a user without a name, in group 0.
ASSIGNED = {"user": 1_000_650_000, "group": 0, "extra_groups": []}


def test_the_image_can_export_traces():
    assert '.whl)[otel]"' in dockerfile()


@pytest.mark.process
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can start a process as another user")
def test_a_sidecar_runs_as_an_arbitrary_user():
    def run(*words, **ids):
        command = [python, *words]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False, **ids)

    environment = {"HOME": "/", "PYTHONPATH": f"{ROOT}:{ROOT}/clients/python/src:{sysconfig.get_path('purelib')}"}
    # This Python may lie in root's home directory. The system's Python of the same version can use its packages.
    for python in (sys.executable, f"/usr/bin/python{sysconfig.get_python_version()}"):  # noqa: B007
        with suppress(OSError):
            if run("-c", "import sidecar, grpc", **ASSIGNED).returncode == 0:
                break
    else:
        pytest.skip("other users cannot read this checkout or its Python")
    with tempfile.TemporaryDirectory() as root:
        Path(root).chmod(0o755)
        (directories,) = re.findall(r"&& (mkdir -p /var/lib/tenure.*?)(?<!\\)\n", dockerfile(), re.DOTALL)
        script = directories.replace(" /", f" {root}/").replace("$UID", "10001").replace("$GID", "10001")
        subprocess.run(["sh", "-c", script], check=True, timeout=60, umask=0o022)
        socket = f"{root}/run/tenure/tenure.sock"
        data = f"{root}/var/lib/tenure"
        node = one(Path(root), data_dir=data, socket=None, agent_socket=socket)
        environment["TENURE_DATA_DIR"] = data
        lock = ("-m", "sidecar", "lock", "report", f"--address=unix:{socket}", "--", "true")
        try:
            node.start(python, environment, **ASSIGNED)
            wait_until(lambda: node.get("readyz")[0] == 200, 60)
            pause = run("-m", "sidecar", "pause", "--fleet", "--reason=test", **ASSIGNED)
            assert pause.returncode == 0, pause.stderr
            agent = run(*lock, **ASSIGNED | {"user": 1_000_650_001})
            assert agent.returncode == 0, agent.stderr
            connect = f"import socket; socket.socket(socket.AF_UNIX).connect({socket!r})"
            assert "PermissionError" in run("-c", connect, user=1234, group=1234, extra_groups=[]).stderr
        finally:
            node.kill()
