"""``tenure serve --single`` with its default paths and ports, on a machine that is a network and mount namespace."""

import contextlib
import json
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from chaos.live.namespaces import Namespace, missing
from tests.docs.page import block, filled_in
from tests.support.sidecars import ROOT, START_S, launched
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

ANN = 2001
BOB = 2002
NAMELESS = 1_000_650_000
PASSWD = f"root:x:0:0::/var/lib/root:\nann:x:{ANN}:{ANN}::/var/lib/ann:\nbob:x:{BOB}:{BOB}::/var/lib/bob:\n"
ANNS_DATA = "/var/lib/ann/.local/state/tenure"
HOSTS = {f"HOST{number}": f"127.7.1.{number}" for number in (1, 2, 3)}
NEW = "Creating a NEW cluster"


class Machine:
    def __init__(self, space, folder, stack):
        self.space = space
        self.folder = folder
        self.stack = stack
        self.python = sys.executable
        self.variables = {
            "PATH": "/usr/bin:/bin",
            "PYTHONPATH": f"{ROOT}:{ROOT}/clients/python/src:{sysconfig.get_path('purelib')}",
        }

    def prefix(self, user):
        ids = [f"--reuid={user}", f"--regid={0 if user == NAMELESS else user}", "--clear-groups", "--pdeathsig=keep"]
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        return [*self.space.inside, "setpriv", *ids, "env", "-i", "--chdir=/var/lib", *variables]

    def allow_other_users(self):
        # This Python may lie in root's home directory. The system's Python of the same version can use its packages.
        for python in (sys.executable, f"/usr/bin/python{sysconfig.get_python_version()}"):
            if "works" in self.run(f"{python} -c 'import sidecar, grpc' && echo works || true", ANN).split():
                self.python = python
                return
        pytest.skip("other users cannot read this checkout or its Python")

    def run(self, script, user=0, status=0):
        command = [*self.prefix(user), "sh", "-ec", f'tenure() {{ {self.python} -m sidecar "$@"; }}\n{script}']
        done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=False)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start(self, flags="--single", user=0, until='(?s)(?=.*two leaders).*"event": "ready"'):
        """Return a new sidecar and its output, once that matches ``until``."""
        log = self.folder / f"{len(list(self.folder.iterdir()))}.log"
        launcher = [*self.prefix(user), self.python, "-m", "sidecar"]
        process = self.stack.enter_context(launched(launcher, shlex.split(flags), log))
        wait_until(lambda: process.poll() is not None or re.search(until, log.read_text()), START_S)
        assert re.search(until, log.read_text()), log.read_text()
        return process, log.read_text()

    def start_member(self, node):
        own = f"--data-dir /var/lib/{node} --agent-socket /run/{node}.sock" if node != "n1" else ""
        flags = f"--config prod/{node}/tenure.toml --backup-dir= --http-listen= {own}"
        return self.start(flags, until='"event": "serving"')[0]

    def assert_rejected(self, reason, flags=""):
        data = Path(f"/proc/{self.space.pid}/root/var/lib/tenure")

        def read():
            files = (path for path in data.rglob("*") if path.is_file() and not path.name.endswith(("lock", "-shm")))
            return {path: content for path in files if (content := path.read_bytes())}

        before = read()
        process, output = self.start(f"--single {flags}", until="cannot start.*\n")
        assert process.wait(START_S) == 3 and reason in output and "without --single" in output, output
        assert reason in self.run(f"tenure config check --single {flags}", status=2)
        assert before and read() == before

    def take_token(self, user=0, socket="/run/tenure/tenure.sock"):
        output = self.run(f"tenure lock report --address unix:{socket} -- printenv TENURE_FENCING_TOKEN", user)
        return int(output.split()[0])


def crash(*processes):
    for process in processes:
        process.kill()
        process.wait()


@pytest.fixture
async def machine(tmp_path):
    if why := missing("ip", "ss", "setpriv"):
        pytest.skip(why)
    space = Namespace("net", "mount")
    await space.open()
    script = f"""
        ip link set lo up
        for each in /var/lib /run; do mount -n -t tmpfs -o mode=755 none $each; done
        cat > /run/passwd && chmod 644 /run/passwd && mount -n --bind /run/passwd /etc/passwd
        install -d -o {ANN} /var/lib/ann && install -d -o {BOB} /var/lib/bob
    """
    try:
        await space.run("sh", "-ec", script, text=PASSWD)
        with contextlib.ExitStack() as stack:
            yield Machine(space, tmp_path, stack)
    finally:
        await space.close()


@pytest.mark.gate
async def test_root_keeps_tokens_through_crash_and_restore(machine):
    node, output = machine.start()
    assert f"{NEW} in /var/lib/tenure." in output and "TENURE_ADDRESS=unix:/run/tenure/tenure.sock" in output
    assert {line.split()[3] for line in machine.run("ss -Hltn").splitlines()} == {"127.0.0.1:8321", "127.0.0.1:8322"}
    first = machine.take_token()
    machine.run("tenure backup save state.backup")
    assert machine.start(until="in use by another process.*two leaders")[0].wait(START_S) == 3
    crash(node)

    node, output = machine.start()
    second = machine.take_token()
    assert NEW not in output and second > first
    crash(node)

    machine.run("mv tenure lost; tenure backup restore state.backup --single")
    assert NEW not in machine.start()[1]
    machine.run("tenure resume --fleet --id restore --reason reviewed")
    assert machine.take_token() > second


async def test_two_users_get_separate_private_clusters(machine):
    machine.allow_other_users()
    node, output = machine.start(user=ANN)
    assert f"{NEW} in {ANNS_DATA}." in output
    first = machine.take_token(ANN, f"{ANNS_DATA}/tenure.sock")
    (dashboard,) = re.findall(r"dashboard  (http\S+)", machine.start(user=BOB)[1])
    assert not dashboard.endswith(":8322") and dashboard in machine.run("tenure dashboard", BOB)

    pause = f"tenure pause --fleet --reason test --address unix:{ANNS_DATA}"
    assert "not allowed to use this socket" in machine.run(f"{pause}/operator.sock", BOB, status=4)
    assert "role" in machine.run(f"{pause}/tenure.sock", ANN, status=1)
    crash(node)
    machine.start(f"--single --data-dir {ANNS_DATA}", until=f"data of user {ANN}")

    machine.variables |= {"HOME": "/var/lib/bob", "USER": "bob", "XDG_STATE_HOME": "/run"}
    assert NEW not in machine.start(user=ANN)[1]
    assert machine.take_token(ANN, f"{ANNS_DATA}/tenure.sock") > first


async def test_stopped_trial_points_to_the_system_sidecar(machine):
    machine.allow_other_users()
    machine.run(f"mkdir -p {ANNS_DATA}", ANN)
    assert "second cluster" not in machine.run("tenure status --timeout 1", ANN, status=4)
    machine.start()
    assert "second cluster" in machine.run("tenure status --timeout 1", ANN, status=4)


async def test_image_runs_as_a_nameless_user(machine):
    machine.allow_other_users()
    dockerfile = (ROOT / "Dockerfile").read_text()
    (directories,) = re.findall(r"&& (mkdir -p /var/lib/tenure.*?)(?<!\\)\n", dockerfile, re.DOTALL)
    machine.run(directories.replace("$UID", "10001"))
    machine.variables |= dict(re.findall(r"^(?:ENV)? +(TENURE_\w+)=(\S+)", dockerfile, re.MULTILINE))
    assert f"{NEW} in /var/lib/tenure." in machine.start(user=NAMELESS)[1]
    assert machine.take_token(NAMELESS) == 1
    machine.run(f"{machine.python} -m sidecar.alive; tenure pause --fleet --reason test", NAMELESS)


async def test_data_of_three_nodes_is_rejected(machine):
    peers = "n1=127.0.0.1:7070,n2=127.0.0.1:7080,n3=127.0.0.1:7090"
    machine.run(f"tenure backup restore --node-id n1 --cluster-id prod --peers {peers} --insecure")
    machine.assert_rejected("cluster 'prod'")
    machine.assert_rejected("voters n1, n2, n3", "--cluster-id prod")


async def test_node_grows_and_moves_by_the_manual(machine):
    node, _ = machine.start()
    first = machine.take_token()
    machine.run("tenure pause --fleet --reason 'set while alone'")
    assert "no errors" in machine.run("tenure config check --single")
    assert "#grow-to-three-nodes" in machine.run("tenure cluster add n2 127.7.1.2:7070 --reason early", status=1)
    machine.run(filled_in(block("operate/one-machine.md", "config init"), HOSTS))
    crash(node)
    n1, n2, n3 = map(machine.start_member, ("n1", "n2", "n3"))
    machine.run(filled_in(block("operate/one-machine.md", "cluster promote"), HOSTS))
    assert [member["voter"] for member in json.loads(machine.run("tenure cluster members --json"))] == [True] * 3

    machine.run("""
        tenure cluster move n2 127.7.1.9:7070 --reason "another rack"
        sed -i s/127.7.1.2/127.7.1.9/ prod/n2/tenure.toml
        tenure certs n2=127.7.1.9 --cluster main --out prod --admin ann
    """)
    crash(n2)
    machine.start_member("n2")
    crash(n1)
    machine.assert_rejected("also has n2, n3")

    # The majority now needs the node that moved.
    assert machine.take_token(socket="/run/n3.sock") == first + 1 and n3.poll() is None
    tls = "--tls-ca prod/ca.pem --tls-cert prod/ann.pem --tls-key prod/ann.key"
    assert "set while alone" in machine.run(f"tenure audit --address 127.7.1.9:7071 {tls} --timeout 60 --json")
