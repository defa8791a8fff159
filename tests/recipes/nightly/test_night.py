"""Whole nights of examples/nightly, with real processes. The provider's bill is the judge."""

import re
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import tenure

from examples.nightly import documents, stand_in
from tests.applications.replicas import Replicas
from tests.recipes.nightly.support import HOUR_S, TIMEOUT_S, Provider, lose_answer
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

# The example's replica, with a clock that the test can move.
REPLICA = """
import pathlib, time, types
from examples.nightly import night

night.time = types.SimpleNamespace(time=lambda: time.time() + pathlib.Path("ahead").stat().st_size)
night.agent.run()
"""
CAP_USD = 0.3  # All parts would cost about $0.37.


class Night:
    """Three sidecars, two replicas, the webhook and the provider, whose clock stands still until a test moves it."""

    def __init__(self, stack, monkeypatch):
        self.directory = Path(stack.enter_context(TemporaryDirectory(prefix="tn-")))  # short, for the sockets
        self.nodes = sidecars.three(self.directory, **sidecars.DEFAULT_TIMING)
        for node in self.nodes.values():
            stack.callback(node.kill)
            node.start(python=str(Path(shutil.which("tenure")).with_name("python")))
        wait_until(lambda: all(node.get("readyz")[0] == 200 for node in self.nodes.values()), TIMEOUT_S)
        addresses = [node.address for node in self.nodes.values()]
        self.client = stack.enter_context(tenure.connect_sync(addresses, timeout=TIMEOUT_S))

        (port,) = sidecars.free_ports(1)
        self.provider = Provider(lambda: 0, f"http://127.0.0.1:{port}")
        monkeypatch.setenv("DOCUMENTS", str(self.directory / "documents.db"))
        documents.create(3_000, customers=40)
        environment = stack.enter_context(stand_in.serving(self.provider))
        environment |= {"TENURE_ADDRESS": ",".join(addresses), "PYTHONPATH": str(sidecars.ROOT), "POLL_S": "5"}
        self.processes = stack.enter_context(closing(Replicas(self.directory, **environment)))
        self.processes.write("replica.py", REPLICA)
        self.processes.write("ahead", "")
        # The day of the budget must not end during the test.
        zone = "UTC" if datetime.now(UTC).hour < 22 else "Asia/Tokyo"
        budget = f"budgets: [{{name: night, usd: {CAP_USD / 4}/day, zone: {zone}}}]"
        self.processes.write("night.yaml", budget + "\nlimits: [{name: openai, requests_per_minute: 6000}]")
        assert self.processes.start("tenure", "job", "apply", "-f", "night.yaml").wait() == 0

        self.started = []
        self.replicas = {}  # by API key
        self.processes.python(
            "-m", "uvicorn", "examples.nightly.webhook:app", "--port", port, "--no-access-log"
        ).wait_for("running on")
        self.add_replica()
        self.add_replica()
        wait_until(lambda: len(list(self.client.list_jobs("night:*"))) == 3, TIMEOUT_S)
        self.client.edit_job("night:start", enabled=False)

    def add_replica(self):
        key = f"replica-{len(self.started)}"
        self.replicas[key] = self.processes.python("replica.py", PROVIDER_KEY=key)
        self.started.append(self.replicas[key])
        self.replicas[key].wait_for("serving")

    def deploy(self, meanwhile=lambda: None):
        old = list(self.replicas.values())
        self.replicas.clear()
        for replica in old:
            replica.terminate()
        meanwhile()
        self.add_replica()
        self.add_replica()
        assert [replica.wait() for replica in old] == [0, 0]

    def kill_leader(self):
        def find_leader():
            views = {name: node.get("readyz")[1] or {} for name, node in self.nodes.items()}
            leaders[:] = [name for name, view in views.items() if view.get("leader") == name]
            return leaders

        leaders = []
        wait_until(find_leader, TIMEOUT_S)
        self.nodes[leaders[0]].kill()

    def interrupt_purchase(self, cause):
        """Call ``cause``, and withhold the answer to the next purchase. Return its replica's key, and a release."""
        released = threading.Event()
        keys = []

        def withhold(headers):
            keys.append(headers["authorization"].removeprefix("Bearer "))
            released.wait(TIMEOUT_S)

        self.provider.on_purchase.insert(0, withhold)
        cause()
        wait_until(lambda: keys, TIMEOUT_S, "a purchase")
        return keys[0], released.set

    def set_cap(self, usd):
        self.client.set_budget("night", usd=f"{usd:.6f}/day")

    def has_spent_its_budget(self):
        return {
            each.waits_for_budget for each in self.client.occurrences("night:submit") if each.state != "succeeded"
        } == {True}

    def states_of(self, job):
        return Counter(each.state for each in self.client.occurrences(job))


@pytest.fixture
def night(monkeypatch):
    with ExitStack() as stack:
        yield Night(stack, monkeypatch)


def test_night_survives_deploys_kills_and_a_spent_budget(night):
    provider = night.provider
    client = night.client

    # Each fault meets a batch that is bought but not yet recorded. The cap rises in stages, to leave each some.
    provider.on_purchase = [lose_answer]
    buyer, release = night.interrupt_purchase(lambda: client.trigger_job("night:start"))
    night.replicas.pop(buyer).kill()
    release()
    night.add_replica()
    _, release = night.interrupt_purchase(lambda: night.set_cap(CAP_USD / 2))
    night.kill_leader()
    release()
    _, release = night.interrupt_purchase(lambda: night.set_cap(CAP_USD))
    night.deploy(meanwhile=release)
    wait_until(lambda: provider.failed_polls >= 1, TIMEOUT_S, "a failed poll")
    night.deploy()
    wait_until(lambda: provider.failed_polls >= 3, TIMEOUT_S, "more failed polls")
    wait_until(night.has_spent_its_budget, TIMEOUT_S, "a spent budget")
    assert provider.reports == []

    night.processes.write("ahead", "." * 9 * HOUR_S)
    started = time.monotonic()
    provider.hours = lambda: 10 * (time.monotonic() - started)
    wait_until(lambda: night.states_of("night:collect") == {"succeeded": len(provider.batches)}, TIMEOUT_S, "results")
    # The killed replica may have recorded purchases that it never sent. The report waits for those until its deadline.
    night.processes.write("ahead", "." * 22 * HOUR_S)
    (start,) = client.occurrences("night:start")
    report = client.wait_for_result(start, timeout=TIMEOUT_S)
    statuses = Counter(f"batches {batch.shown['status']}" for batch in provider.batches.values())
    statuses["batches failed: invalid_request"] = statuses.pop("batches failed")
    parts = night.states_of("night:submit").total()
    provider.assert_each_document_was_bought_at_most_once()
    assert report["documents embedded"] == provider.assert_all_is_collected()
    assert {name: count for name, count in report.items() if name.startswith("batches")} == statuses
    assert statuses.keys() == {"batches completed", "batches expired", "batches failed: invalid_request"}
    unknown = report["parts not known to be bought"]
    assert report["parts not bought"] == parts - statuses.total() - unknown > 0
    assert unknown < 8, "only the other slots of the killed replica can have lost a request"
    answered = [batch for batch in provider.batches.values() if batch.shown["status"] != "failed"]
    rest = report["documents in failed or missing batches"]
    assert rest == 3_000 - sum(len(batch.requests) for batch in answered)
    assert report["documents embedded"] + report["errors"] + rest == report["documents planned"] == 3_000
    assert report["usd"] == pytest.approx(provider.bill_usd, abs=1e-6)
    assert CAP_USD / 2 < provider.bill_usd <= client.get_budget("night").spent.usd <= CAP_USD

    # With new money, the waiting parts end without a purchase.
    night.set_cap(10 * CAP_USD)
    ended = Counter(succeeded=parts - unknown, unknown=unknown)
    wait_until(lambda: night.states_of("night:submit") == ended, TIMEOUT_S, "the end of all parts")
    assert night.states_of("night:collect") == {"succeeded": statuses.total()}
    assert len(provider.batches) == statuses.total()
    assert provider.reports == [report]
    assert not any("same result forever" in replica.output for replica in night.started)


def test_one_command_runs_a_night():
    command = [sys.executable, "-m", "examples.nightly.start"]
    with subprocess.Popen(command, cwd=sidecars.ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            output, _ = process.communicate(timeout=2 * TIMEOUT_S)
        finally:
            process.terminate()
    assert process.returncode == 0
    reported, billed, counted = map(float, re.findall(r"(?:usd: |billed \$|counted \$)([\d.]+)", output))
    assert 0 < reported == pytest.approx(billed, abs=1e-4)
    assert billed <= counted <= 1
