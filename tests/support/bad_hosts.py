"""Three real voters. A file such as n2.hung, n2.slow or n2.ahead in their directory starts a fault of that host."""

from contextlib import ExitStack, contextmanager

from sidecar.cli.app import run
from tests.support.sidecars import DEFAULT_TIMING, three
from tests.support.waiting import wait_until

WAIT_S = 60
FAULTS = """
import apsw, os, threading, time
has = lambda fault: os.path.exists(os.environ["TENURE_DATA_DIR"] + "." + fault)
class Connection(apsw.Connection):
    def execute(self, sql, *parameters):
        if sql == "COMMIT":
            threading.Event().wait(0.5 * has("slow"))
            while has("hung"):
                threading.Event().wait(0.05)
        return super().execute(sql, *parameters)
apsw.Connection = Connection
time.time_ns = lambda now_ns=time.time_ns: now_ns() + 8 * 10**9 * has("ahead")
"""


class Hosts:
    def __init__(self, folder, capsys, **settings):
        self.nodes = three(folder, **DEFAULT_TIMING, **settings)
        self._capsys = capsys
        self.text = ""

    def cli(self, node, line):
        status = run([*line.split(), "--address", self.nodes[node].address])
        self.text = " ".join(self._capsys.readouterr().out.split())
        return status

    def write(self):
        self.cli("n1", "limit set any --runs 1 --reason test --timeout 3s")

    def wait_for(self, node, words, meanwhile=lambda: None):
        def is_shown():
            meanwhile()
            self.cli(node, "status")
            return words in self.text

        try:
            wait_until(is_shown, WAIT_S)
        finally:
            assert words in self.text, self.text
        return self.text

    @contextmanager
    def running(self, prelude=""):
        """Run the voters, and yield once they are healthy and n1 leads."""
        with ExitStack() as stack:
            for node in self.nodes.values():
                node.use_prelude(FAULTS + prelude)
                stack.callback(node.kill)
                node.start()
            wait_until(lambda: all(each.get("readyz")[0] == 200 for each in self.nodes.values()), WAIT_S)
            wait_until(self._make_first_lead, WAIT_S)
            self.wait_for("n1", "n1 is ready")
            yield self

    def _make_first_lead(self):
        return self.nodes["n1"].get("readyz")[1]["leader"] == "n1" or not self.cli("n1", "cluster transfer-leader n1")
