"""Three real voters whose data directories are copied, put back and left unmounted."""

import shutil
import signal
from contextlib import ExitStack, contextmanager

import tenure

from scripts import releases
from tests.support.bad_hosts import WAIT_S, Hosts
from tests.support.sidecars import base_environment
from tests.support.waiting import wait_until

MARKED = "data directory is outdated"


class Disks(Hosts):
    def __init__(self, folder, capsys, **settings):
        super().__init__(folder, capsys, **settings)
        self.folder = folder
        self.releases = {}  # by node; the others run this version

    @contextmanager
    def started(self):
        """Run the voters, and yield once n1 leads and all have acknowledged a write."""
        with ExitStack() as stack:
            for node in self.nodes.values():
                stack.callback(node.kill)
            self.start(*self.nodes)
            self.ready()
            self.let_first_lead()
            for name in self.nodes:
                self.take_token(name)
            yield self

    def let_first_lead(self):
        wait_until(self._make_first_lead, WAIT_S)

    def start(self, *names):
        for name in names:
            release = self.releases.get(name)
            self.nodes[name].start(environment=release and base_environment() | releases.get(release).environment)

    def kill(self, *names):
        for name in names:
            self.nodes[name].kill()

    def ready(self):
        wait_until(lambda: all(node.get("readyz")[0] == 200 for node in self.nodes.values()), WAIT_S)

    def reports(self, name, reason):
        wait_until(lambda: reason in str(self.nodes[name].get("readyz")[1]), WAIT_S, f"{name} reports {reason!r}")

    def copy(self, name):
        """Take a snapshot of a running node's volume."""
        self.nodes[name].signal(signal.SIGSTOP)
        shutil.copytree(self.folder / name, self.folder / f"{name}.other")
        self.nodes[name].signal(signal.SIGCONT)

    def swap(self, *names):
        """Kill the nodes, and exchange each one's directory for its other one, which is a copy or empty."""
        self.kill(*names)
        for name in names:
            other = self.folder / f"{name}.other"
            other.mkdir(exist_ok=True)
            (self.folder / name).rename(self.folder / "moving")
            other.rename(self.folder / name)
            (self.folder / "moving").rename(other)

    def restart(self, name):
        """Restart a node, and wait until it has taken part in a write."""
        self.kill(name)
        self.start(name)
        self.ready()
        self.take_token(name)

    def take_token(self, name):
        with (
            tenure.connect_sync(self.nodes[name].address, connect_timeout=WAIT_S) as client,
            client.lease("a") as lease,
        ):
            return lease.token

    def list_marked(self):
        return [name for name, node in self.nodes.items() if f"the {MARKED}" in node.log.read_text()]
