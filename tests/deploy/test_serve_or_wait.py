"""Under Compose, a container ends, and so restarts, after the same statuses as the systemd unit."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
import yaml

from sidecar.cli.cluster.node_files import TEMPLATES
from sidecar.server.process import Status
from tests.deploy.test_example_manifests import EXAMPLES, ROOT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="the image is for Linux")]

FINAL = (Status.CONFIG, Status.STORE)
DRAIN = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
for phase in ("serving", "draining"):
    print(phase, flush=True)
    signal.sigwait([signal.SIGTERM])
"""


class Container:
    """The entry point, with a Python program in place of ``tenure``."""

    def __init__(self, directory, program, words):
        tenure = directory / "tenure"
        tenure.write_text(f"#!{sys.executable}\nimport signal, sys\n{program}\n")
        tenure.chmod(0o755)
        self.log = directory / "log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                ["sh", ROOT / "deploy/image/serve-or-wait.sh", *words],
                env={"PATH": f"{directory}:{os.defpath}"},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop_after(self, text):
        wait_until(lambda: text in self.log.read_text(), 60)
        assert self.process.poll() is None
        self.process.terminate()

    def remove(self):
        with self.process, suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)


@pytest.fixture
def start(tmp_path):
    def start(program, words=("serve",)):
        container = Container(tmp_path, program, words)
        stack.callback(container.remove)
        return container

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("file", [TEMPLATES / "compose.yaml", EXAMPLES / "compose.yaml"], ids=["generated", "example"])
def test_each_restarting_sidecar_uses_it(file):
    services = yaml.safe_load(file.read_text())["services"].values()
    sidecars = [each for each in services if "restart" in each and each["image"].startswith("tenure:")]
    found = {(each["restart"], *each["entrypoint"], *each["command"]) for each in sidecars}
    assert found == {("unless-stopped", "serve-or-wait", "serve")}


@pytest.mark.parametrize("status", Status)
def test_container_outlives_only_a_final_status(start, status):
    container = start(f"sys.exit({status})")
    if status in FINAL:
        container.stop_after(f"status {status} and stays down")
    assert container.process.wait(60) == status


def test_killed_sidecar_ends_the_container(start):
    assert start("signal.raise_signal(signal.SIGKILL)").process.wait(60) == 128 + signal.SIGKILL


@pytest.mark.parametrize("status", [Status.STOPPED, Status.STORE])
def test_each_signal_reaches_the_sidecar(start, status):
    container = start(f"{DRAIN}sys.exit({status})")
    container.stop_after("serving")
    container.stop_after("draining")
    assert container.process.wait(60) == status


def test_other_commands_keep_their_input_and_status(start):
    container = start("sys.exit(int(input()))", ["backup", "restore", "-"])
    container.process.communicate(b"2\n", 60)
    assert container.process.returncode == 2
