"""Commands do no work in a cluster below the oldest served level, and the check is in nobody's way."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, job_pb2, job_pb2_grpc, switch_pb2, switch_pb2_grpc

from scripts import releases
from sidecar.cli.terminal import old_clusters
from sidecar.cli.terminal.stubs import find_rpc
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED, RELEASES
from sidecar.dev.processes import base_environment
from tests.cli.console import Console
from tests.support import sidecars
from tests.support.waiting import wait_until

TOO_OLD = "the cluster is below feature level 10, which this command needs. Upgrade it as docs/operate/upgrade.md"


def test_constants_match_the_core():
    assert (OLDEST_SERVED, RELEASES[OLDEST_SERVED]) == (old_clusters.LEVEL_NEEDED, old_clusters.RELEASE_NEEDED)


class FakeSidecar(
    cluster_pb2_grpc.ClusterServiceServicer, job_pb2_grpc.JobServiceServicer, switch_pb2_grpc.SwitchServiceServicer
):
    """Records its calls. ``failure`` is the code with which GetStatus fails, or "hangs"."""

    def __init__(self) -> None:
        self.status = cluster_pb2.GetStatusResponse(version=RELEASES[LEVEL], ready=True, feature_level={"level": LEVEL})
        self.failure: grpc.StatusCode | str | None = None
        self.calls: list[str] = []
        self.stopping = threading.Event()

    def GetStatus(self, request, context):
        self.calls.append("status")
        if self.failure == "hangs":
            self.stopping.wait()
        elif self.failure:
            context.abort(self.failure, "no status")
        return self.status

    def ListJobs(self, request, context):
        self.calls.append("list")
        return job_pb2.ListJobsResponse(jobs=[{"tenant": "default", "name": "j"}])

    def DeleteJob(self, request, context):
        self.calls.append("delete")
        return job_pb2.DeleteJobResponse()

    def SetSwitch(self, request, context):
        self.calls.append("switch")
        return switch_pb2.SetSwitchResponse(switch={"switch_id": "k1", "scope": request.scope, "mode": request.mode})


@pytest.fixture
def fake() -> Iterator[tuple[FakeSidecar, Console]]:
    sidecar = FakeSidecar()
    with tempfile.TemporaryDirectory(prefix="tn-") as folder, ThreadPoolExecutor(4) as pool:
        server = grpc.server(pool)
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(sidecar, server)
        job_pb2_grpc.add_JobServiceServicer_to_server(sidecar, server)
        switch_pb2_grpc.add_SwitchServiceServicer_to_server(sidecar, server)
        server.add_insecure_port(address := f"unix:{folder}/s")
        server.start()
        yield sidecar, Console(address, "default", Path(folder))
        sidecar.stopping.set()
        server.stop(0).wait()


@pytest.mark.parametrize(
    ("version", "ready", "level", "is_too_old"),
    [
        ("0.10.0", True, 10, False),
        ("0.10.0", True, 9, True),
        ("0.10.0", False, 1, False),
        ("0.11.0", False, 1, False),
        ("0.11.0.dev1", False, 9, False),
        ("0.9.0", False, 9, True),
        ("0.1.0", False, 0, True),
    ],
)
def test_level_counts_only_on_a_ready_node(fake, version, ready, level, is_too_old):
    sidecar, console = fake
    sidecar.status = cluster_pb2.GetStatusResponse(version=version, ready=ready, feature_level={"level": level})
    console.tenure("job ls", status=int(is_too_old))
    assert sidecar.calls == (["status"] if is_too_old else ["status", "list"])


def test_check_costs_one_call_and_none_if_exempt(fake):
    sidecar, console = fake
    console.tenure("job delete * --dry-run")
    assert sidecar.calls.count("status") == 1 and "delete" in sidecar.calls
    # This command asks for the status itself, and opens a second channel for the overview.
    for command, count in (("status", 2), ("health", 1), ("cluster upgrade", 1)):
        sidecar.calls.clear()
        console.tenure(command)
        assert sidecar.calls == ["status"] * count


@pytest.mark.parametrize("failure", [grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE, "hangs"])
def test_kill_does_not_need_the_status(fake, failure, monkeypatch):
    sidecar, console = fake
    monkeypatch.setattr(old_clusters, "WAIT_S", 0.05)
    sidecar.failure = failure
    console.tenure("kill --fleet --reason test --timeout 1h")
    assert "switch" in sidecar.calls


def test_dry_run_is_not_sent_without_the_status(fake):
    sidecar, console = fake
    sidecar.failure = grpc.StatusCode.PERMISSION_DENIED
    assert "no status" in console.tenure("job delete * --dry-run", status=3).text
    assert "delete" not in sidecar.calls


@contextmanager
def released(name: str, **settings: object) -> Iterator[Console]:
    """Run a single node of a release with the job "j", and yield a console of this version. The job must survive."""
    release = releases.get(name)
    level = settings.get("feature_level_max", releases.level_of(name))
    with tempfile.TemporaryDirectory(prefix="tn-") as folder:
        node = sidecars.one(Path(folder), **settings)
        node.start(environment=base_environment() | release.environment)
        try:
            wait_until(lambda: node.get("readyz")[0] == 200, sidecars.START_S, f"{name} is ready")
            with grpc.insecure_channel(node.address) as channel:

                def send(request):
                    return find_rpc(channel, request)(request, timeout=sidecars.START_S)

                status = cluster_pb2.GetStatusRequest()
                assert send(status).version == release.version
                wait_until(lambda: (send(status).feature_level.level or 1) == level, sidecars.START_S)
                spec = {"owner": "a", "runbook_url": "https://example.org", "schedule": {"cron": "0 0 1 1 *"}}
                send(job_pb2.ApplyJobsRequest(jobs=[{"tenant": "default", "name": "j", "spec": spec}], actor="ann"))
                yield Console(node.address, "default", Path(folder))
                assert send(job_pb2.GetJobRequest(tenant="default", name="j")).job.revision == 1
        finally:
            node.kill()


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "settings"), [("0.1.0", {"page_listen": None}), ("0.9.0", {}), ("0.10.0", {"feature_level_max": 9})]
)
def test_old_cluster_gets_only_the_commands_of_an_upgrade(name, settings):
    with released(name, **settings) as console:
        for command in ("status", "status --all", "job ls", "explain j", "job delete j --dry-run", "kill j"):
            assert TOO_OLD in console.tenure(command, status=1).text, command
        error = console.tenure("job delete j --reason test --json", status=1).json()["error"]
        assert error["reason"] == "NOT_ENABLED_YET" and error["message"].startswith(TOO_OLD)
        several = f"{console.address},unix:{console.folder}/missing"
        assert TOO_OLD in console.paste(f"tenure job ls --address {several}", status=1).text

        console.tenure("health --ready")
        console.tenure("cluster snapshot")
        if name == "0.1.0":  # It has no levels, members or backups.
            assert TOO_OLD in console.tenure("cluster upgrade --finish --reason test", status=1).text
            return
        shown = console.tenure("cluster upgrade").text
        assert "level     9" in shown and "read docs/operate/upgrade.md before you replace a node" in shown
        assert "n1" in console.tenure("cluster members").text
        console.tenure(f"backup save {console.folder}/backup")


@pytest.mark.process
def test_lock_and_worker_name_the_old_level():
    with released("0.9.0") as console:
        tenure = [sys.executable, "-m", "sidecar", "--address", console.address]
        lock = [*tenure, "lock", "x", "--wait", "1s", "--", "echo", "ran"]
        done = subprocess.run(lock, check=False, capture_output=True, text=True)
        assert done.returncode and not done.stdout and TOO_OLD in done.stderr
        work = [*tenure, "worker", "--job", "j", "--", "true"]
        with subprocess.Popen(work, stderr=subprocess.PIPE, text=True) as worker:
            try:
                assert any("below feature level 10" in line for line in worker.stderr)
            finally:
                worker.kill()


@pytest.mark.process
def test_oldest_served_release_answers_this_version():
    with released(RELEASES[OLDEST_SERVED]) as console:
        console.tenure("job trigger j --reason test")
        assert console.names() == ["j"]
        assert "Start its agent" in console.tenure("explain j").text
        wait_until(lambda: "1 problem needs attention" in console.tenure("status").text, sidecars.START_S)
        assert "feature level 10" in console.tenure("status -o wide").text
        assert "default/j" in console.tenure("status --all -o wide", status=1).text
        assert "#token=" in console.tenure("dashboard --at http://127.0.0.1:1").text
        console.tenure("job delete j --dry-run")
