"""This version beside nodes that it cannot serve with, and the ways back from there."""

import contextlib
import shutil
import signal

import grpc.aio
import pytest

from scripts import releases
from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from sidecar.tls.issue import write_development_certificates
from tests.end_to_end.operating import command
from tests.support.sidecars import Process, all_ready
from tests.support.waiting import eventually
from tests.upgrade.cluster import NODES, NOW, STOP_S, cluster
from tests.upgrade.stored_api import BY, HOUR_MS, connected
from tests.upgrade.stored_cluster import BUSY_TENANT, Stored, check_no_repairs, launcher, start, until_level

pytestmark = pytest.mark.process

STEP = "If most nodes are that old, first read docs/operate/upgrade.md"


async def until_status(address, condition):
    async def holds():
        async with connected(address, releases.LATEST) as api:
            with contextlib.suppress(grpc.aio.AioRpcError):  # The node may not listen yet.
                return condition(await api.call("GetStatus"))

    await eventually(holds, 2 * STOP_S, poll_s=0.1)


@pytest.mark.parametrize(("release", "level_max"), [("0.9.0", 0), ("0.10.0", 9)])
async def test_node_beside_too_old_peers_waits_and_can_go_back(release, level_max, tmp_path):
    stored = Stored(release, level_max)
    async with cluster(tmp_path / "c") as nodes:
        await stored.fill(nodes)
        await nodes.stop("n3")

        new = await nodes.launch("n3", NOW, launcher())
        await eventually(lambda: STEP in new.log_tail(50), 2 * STOP_S, "the log gives the step")
        await until_status(nodes.address("n3"), lambda status: all(STEP in peer.problem for peer in status.peers))
        printed = await command("status", address=nodes.address("n3"))
        assert STEP in " ".join(printed.split()), printed
        async with stored.connect(nodes, "n1") as api:
            await api.open_session(BUSY_TENANT)  # The old majority still accepts writes.
        status = await nodes.status("n3")
        assert not status.ready and "before you replace another node" in status.way_back

        await nodes.stop("n3")
        await start(nodes, stored.release, "n3", feature_level_max=level_max)
        await nodes.agree()
        assert (await nodes.status("n3")).feature_level.level == stored.level
        await stored.check_intact(nodes, "n3")
        await stored.check_use(nodes, "n3")
        check_no_repairs(nodes)


async def test_unfinished_upgrade_is_finished_beside_previous_release(tmp_path):
    stored = Stored("0.9.0")
    previous = releases.get(releases.LATEST)
    async with cluster(tmp_path / "c") as nodes:
        await stored.fill(nodes)
        for node in nodes.nodes:
            await nodes.stop(node)
        await start(nodes, previous, "n1", "n2")
        await nodes.lead("n1")

        await nodes.launch("n3", NOW, launcher())
        await until_status(nodes.address("n3"), lambda status: "upgrade --finish" in status.not_ready_reason)
        assert "release 0.9.0 ends as soon as a node of this release leads" in (await nodes.status("n3")).way_back
        async with stored.connect_today(nodes, "n3") as api:
            with pytest.raises(grpc.aio.AioRpcError, match="serves only from level 10"):
                await api.open_session()

        async with stored.connect_today(nodes, "n1") as api:
            await api.call("RaiseFeatureLevel", level=OLDEST_SERVED, **BY)
        await until_level(nodes, "n3", OLDEST_SERVED)
        await nodes.lead("n3")
        await nodes.agree()
        await stored.check_intact(nodes, "n3")

        await nodes.stop("n3")
        await start(nodes, previous, "n3")
        await stored.check_intact(nodes, "n3")
        await stored.check_use(nodes, "n3")
        await nodes.agree()
        check_no_repairs(nodes)


async def test_cap_on_another_node_is_named_and_can_be_removed(tmp_path):
    stored = Stored("0.10.0", level_max=9)
    async with cluster(tmp_path / "c") as nodes:
        await stored.fill(nodes)
        await nodes.stop("n2")
        await start(nodes, stored.release, "n2")
        await nodes.lead("n1")
        await nodes.stop("n3")

        new = await nodes.launch("n3", NOW, launcher())
        await eventually(lambda: "n1 runs 0.10.0 at feature level 9" in new.log_tail(50), 2 * STOP_S, "n1 is named")
        printed = " ".join((await command("status", address=nodes.address("n3"))).split())
        assert "upgrade it, without feature_level_max" in printed, printed
        async with stored.connect(nodes, "n1") as api:
            await api.open_session(BUSY_TENANT)

        await nodes.stop("n1")
        await nodes.launch("n1", NOW, launcher())

        async def is_finished():
            """If n2 leads, the level rises only on request, and only once n2 has heard that the cap is gone."""
            async with stored.connect(nodes, "n2") as api:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    return await api.call("RaiseFeatureLevel", level=OLDEST_SERVED, **BY)

        await eventually(is_finished, 2 * STOP_S, "the earlier upgrade is finished", poll_s=0.1)
        for node in nodes.nodes:
            await until_level(nodes, node, OLDEST_SERVED)
        await nodes.agree()
        await stored.check_intact(nodes, "n3")
        await stored.check_use(nodes, "n3")
        check_no_repairs(nodes)


@pytest.mark.parametrize("release", ["0.1.0", "0.9.0"])
async def test_opened_cluster_can_go_back_to_previous_release(release, tmp_path):
    stored = Stored(release)
    async with cluster(tmp_path / "c") as nodes:
        await stored.fill_and_crash(nodes)
        await start(nodes, NOW, *nodes.nodes)
        await nodes.agree()
        await stored.take_snapshot(nodes, "n2")  # The others replay the entries of this version.
        for node in nodes.nodes:
            await nodes.stop(node)

        await start(nodes, releases.get(releases.LATEST), *nodes.nodes)
        await nodes.agree()
        for node in nodes.nodes:
            assert (await nodes.status(node)).feature_level.level == OLDEST_SERVED
            await stored.check_intact(nodes, node)
        await stored.check_use(nodes, "n1")
        check_no_repairs(nodes)


async def test_too_low_level_cap_leaves_directory_untouched(tmp_path):
    stored = Stored("0.10.0", level_max=9)
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await stored.fill(nodes)
        await stored.crash_alone(nodes)

        def read_files():
            return {path: path.read_bytes() for path in nodes.folder.data("n1").rglob("*") if path.is_file()}

        files = read_files()
        new = await nodes.launch("n1", NOW, launcher(feature_level_max=9))
        await eventually(lambda: not new.running, 2 * STOP_S, "the node exits")
        printed = " ".join(new.log_tail(20, since_start=True).split())
        assert new.exit_status == 2 and "must be 0 or at least 10" in printed, printed
        assert files and read_files() == files

        await start(nodes, stored.release, "n1", feature_level_max=9)
        await stored.check_intact(nodes, "n1")
        await stored.check_use(nodes, "n1")


@pytest.fixture
async def grown(tmp_path):
    """A cluster of release 0.8.0 that n1 has bootstrapped alone. The settings of n1 name no other node."""
    certificates = tmp_path / "certificates"
    write_development_certificates(certificates, NODES, "c1")
    ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
    nodes = []
    for name in NODES:
        files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
        tls = {f"peer_tls_{kind}": certificates / file for kind, file in files.items()}
        peers = {node: ports[node] for node in ("n1", name)}
        timing = {"election_min_ms": 3_000, "election_max_ms": 3_600}
        nodes.append(Process(tmp_path, name, peers, bootstrap=name == "n1", insecure=None, **tls, **timing))
    try:
        for node in nodes:
            node.start(environment=base_environment() | releases.get("0.8.0").environment)
        await until_status(nodes[0].address, lambda status: status.ready and status.cluster_identity)
        async with connected(nodes[0].address, "0.8.0") as api:
            for name in NODES[1:]:
                address = f"127.0.0.1:{ports[name]}"
                await api.call("ChangeMember", action="MEMBER_ACTION_ADD", node_id=name, address=address, **BY)
            for name in NODES[1:]:
                await promote(api, name)
        await all_ready(nodes)
        yield nodes
    finally:
        for node in nodes:
            node.kill()


async def promote(api, name):
    async def is_promoted():
        with contextlib.suppress(grpc.aio.AioRpcError):  # A new node must catch up, and wait before it may vote.
            return await api.call("ChangeMember", action="MEMBER_ACTION_PROMOTE", node_id=name, **BY)

    await eventually(is_promoted, 2 * STOP_S, f"{name} is a voter", poll_s=0.1)


def lose_disk(node, **settings):
    node.kill()
    shutil.rmtree(node.settings["data_dir"])
    node.settings |= settings


async def test_emptied_bootstrap_node_starts_no_second_cluster(grown):
    n1, n2, n3 = grown
    lose_disk(n1, bootstrap_listen_ms=HOUR_MS)  # The result must not depend on how soon the members dial.
    n1.start()
    await until_status(n1.address, lambda status: "the cluster already exists" in status.not_ready_reason)

    # If the members call only after the node has bootstrapped, it stops serving.
    for member in (n2, n3):
        member.signal(signal.SIGSTOP)
    lose_disk(n1, bootstrap_listen_ms=0)
    n1.start()
    await n1.ready()
    for member in (n2, n3):
        member.signal(signal.SIGCONT)
    await until_status(n1.address, lambda status: status.second_cluster and not status.ready)
