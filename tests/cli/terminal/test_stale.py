"""The commands that display state, on a real cluster that has lost two of its three nodes."""

from __future__ import annotations

import asyncio
import json
import re
import tempfile
from pathlib import Path

import pytest
from tenure.v1 import cluster_pb2

from scripts.relays import relay_environment, voter_environment
from sidecar.cli.app import run
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.dev.state_dir import StateDir
from sidecar.proposer import AsyncProposer
from sidecar.tls.issue import write_certificates
from tests.services.cluster import Stubs, running_cluster
from tests.services.work import apply, definition, trigger
from tests.support.sidecars import START_S, running_relay, start_tls_voter
from tests.support.waiting import eventually

BANNER = re.compile(r"STALE: n\d is not in sync with a majority of the cluster\. This is its last known state, from \d")
DISPLAYING = (
    "job ls", "job show digest", "job history digest", "job occurrences digest", "job held", "job preview digest",
    "explain digest", "runs", "audit", "switch ls", "budget ls", "approval ls", "session ls", "lease ls", "dedup ls",
    "limit ls", "tenant ls", "auth token ls",
)  # fmt: skip


@pytest.fixture
def tenure(capsys):
    async def run_command(address, line):
        status = await asyncio.to_thread(run, [*line.split(), "--address", address, "--timeout", "60s"])
        return status, *capsys.readouterr()

    return run_command


async def get_status(address):
    stubs = Stubs(address)
    async with stubs.channel:
        return await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=START_S, wait_for_ready=True)


async def wait_until_stale(address):
    async def is_stale():
        return (await get_status(address)).HasField("stale")

    await eventually(is_stale, START_S)


@pytest.mark.gate
async def test_a_former_leader_shows_its_last_known_state(tmp_path, tenure, monkeypatch):
    async with running_cluster(tmp_path, 3) as cluster:
        await eventually(lambda: all(each.runtime.proposer.machine.level == LEVEL for each in cluster.sidecars), 60)
        survivor = cluster.leader
        address = survivor.socket
        await apply(cluster.stubs(survivor), definition("digest", schedule={"cron": "0 9 1 1 *"}), actor="ann")
        await trigger(cluster.stubs(survivor), "digest")
        status, healthy, notice = await tenure(address, "job ls --stale --json")
        assert (status, notice) == (0, "")
        for other in cluster.sidecars:
            if other is not survivor:
                await other.stop()
        await eventually(lambda: not survivor.leads(), 60)
        await wait_until_stale(address)
        monkeypatch.setattr(AsyncProposer, "BARRIER_WAIT_MS", 20)

        for line in DISPLAYING:
            status, text, notice = await tenure(address, line)
            assert status == 4 and text and len(BANNER.findall(notice)) == 1, (line, notice)
            assert "the state above" in notice and "in the last known state" not in notice, (line, notice)
            status, text, notice = await tenure(address, f"{line} --json")
            assert (status, text, json.loads(notice)["error"]["reason"]) == (4, "", "READ_NOT_CONFIRMED"), line
            status, text, notice = await tenure(address, f"{line} --json --stale")
            assert status == 0 and json.loads(text) is not None and json.loads(notice)["stale"]["age_ms"] > 0, line
        status, text, _ = await tenure(address, "job ls --stale --json")
        assert [job["name"] for job in json.loads(text)] == [job["name"] for job in json.loads(healthy)] == ["digest"]

        for line, released in (("status", 0), ("status --all", 1)):
            status, text, notice = await tenure(address, line)
            assert status == released and "NOT READY" in text and BANNER.match(notice)
            status, text, notice = await tenure(address, f"{line} --json")
            assert (status, notice) == (released, "") and '"age_ms"' in text

        # A job that this node does not know may exist all the same.
        status, _, notice = await tenure(address, "job show unknown")
        assert status == 4 and "in the last known state, " in notice
        assert (await tenure(address, "job show unknown --stale"))[0] == 1
        # An export would be applied later as if it were current.
        assert (await tenure(address, "job export"))[:2] == (4, "")
        assert (await tenure(address, "job delete digest --reason test --stale"))[0] == 2


@pytest.mark.process
async def test_a_restarted_node_shows_its_stored_state_also_through_a_relay(tenure):
    hosts = {f"n{number}": f"127.0.0.{number}" for number in (1, 2, 3)}
    peer_port, port = free_ports(2)
    peers = {node: f"{host}:{peer_port}" for node, host in hosts.items()}
    with tempfile.TemporaryDirectory() as directory:
        folder = StateDir(Path(directory) / "c")
        folder.open(keep=False)
        write_certificates(folder.certificates, "c", {node: [host] for node, host in hosts.items()})
        voters = []

        async def start(node):
            settings = {"TENURE_PAGE_LISTEN": "127.0.0.1:0"} | voter_environment(folder, node, f"{hosts[node]}:{port}")
            voters.append(await start_tls_voter(node, "c", peers, folder, settings))
            return voters[-1]

        try:
            for node in hosts:
                await start(node)
            await asyncio.wait_for(asyncio.gather(*(voter.until_ready() for voter in voters)), START_S)
            stubs = Stubs(voters[0].address)
            async with stubs.channel:
                # The stored commit index can lag by one write, so a second change makes the first one survive.
                for name in ("digest", "later", "last"):
                    await apply(stubs, definition(name), actor="ann")
            for voter in voters:
                await voter.kill()
            address = (await start("n1")).address
            async with running_relay("r", folder, relay_environment(folder, "c", [f"127.0.0.1:{port}"])) as relay:
                await wait_until_stale(address)
                status, text, notice = await tenure(address, "job show digest")
                assert status == 4 and "digest" in text
                assert re.search(r"STALE: n1 .* restarted, and this is its stored state, last changed \d", notice)

                async def has_a_voter():
                    return (await relay.readiness())["voter"]

                await eventually(has_a_voter, START_S)
                status, text, notice = await tenure(relay.address, "job ls --stale")
                assert status == 0 and "digest" in text and "STALE: n1 " in notice
                status, _, notice = await tenure(relay.address, "dashboard")
                assert status == 1 and "through a relay" in notice
        finally:
            for voter in voters:
                await voter.kill()
            folder.close(keep=False)
