"""An agent and its sidecar, which is of this release or the previous one, get SIGTERM together."""

import asyncio
import signal
import threading

import pytest
from tenure.v1 import job_pb2

from scripts import releases
from tests.client.durable.support import Mail, triggered
from tests.client.jobs.test_begun_effects import logs, replica
from tests.upgrade.cluster import NOW, SETTINGS, STOP_S, cluster
from tests.upgrade.fleet import start

pytestmark = pytest.mark.process


@pytest.mark.parametrize(("form", "is_sidecar_first"), [("default", True), ("unlimited", False)])
@pytest.mark.parametrize("release", [releases.LATEST, None])
async def test_run_is_handed_over_before_the_drain_ends(tmp_path, monkeypatch, release, form, is_sidecar_first):
    monkeypatch.setitem(SETTINGS, "TENURE_DRAIN_TIMEOUT_MS", "14000")  # less than the agent's own wait
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, releases.get(release) if release else NOW)
        address = nodes.address("n1")
        with Mail().serving() as mail:
            mail.delays["ann"] = threading.Event()
            async with triggered(address, None) as job, replica(form, address, job, mail) as old:
                stops = [(nodes.sidecars["n1"].signal, "stops in at most"), (old.send_signal, "stopping")]
                (first, its_line), (second, _) = stops if is_sidecar_first else stops[::-1]
                try:
                    first(signal.SIGTERM)
                    await logs(old, its_line)
                    second(signal.SIGTERM)
                    await logs(old, "handing over")
                finally:
                    mail.delays["ann"].set()
                assert await asyncio.wait_for(old.wait(), STOP_S) == 0
                await logs(old, "is handed over before send")
                assert (await job.occurrence()).state == job_pb2.OCCURRENCE_STATE_RETRYING
                assert mail.received == ["ann"]
