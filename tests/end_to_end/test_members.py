"""A cluster grows, moves and shrinks under load: real processes with certificates, and real commands."""

import asyncio
import json

import pytest
import tenure

from sidecar.dev.ports import free_ports
from sidecar.tls.issue import write_development_certificates
from tests.end_to_end.operating import DEADLINE_S, command, new_token
from tests.support.sidecars import Process, all_ready
from tests.support.waiting import eventually

NAMES = [f"n{number}" for number in range(1, 7)]
TIMING = {"heartbeat_ms": 100, "election_min_ms": 3_000, "election_max_ms": 3_300}


class Site:
    """n1 founds the cluster alone. Each other node knows itself and n1."""

    def __init__(self, folder):
        write_development_certificates(folder / "certs", NAMES, "c1")
        self.folder = folder
        self.nodes = {}
        self.ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))

    def start(self, name, *, knows="n1"):
        process = self.make(name, knows=knows)
        process.start()
        return process

    def make(self, name, *, knows="n1"):
        certs = self.folder / "certs"
        files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
        tls = {f"peer_tls_{kind}": certs / file for kind, file in files.items()}
        peers = {node: self.ports[node] for node in (name, knows)}
        process = Process(self.folder, name, peers, bootstrap=not self.nodes, insecure=False, **tls, **TIMING)
        self.nodes[name] = process
        return process

    def at(self, name):
        return f"127.0.0.1:{self.ports[name]}"

    async def ask(self, *arguments, of="n1", status=0):
        return await command(*arguments, "--timeout", 60, status=status, address=f"unix:{self.nodes[of].socket}")

    async def change(self, *arguments, **how):
        return await self.ask("cluster", *arguments, "--reason", "a test", **how)

    async def voters(self, of="n1"):
        members = json.loads(await self.ask("cluster", "members", "--json", of=of))
        return [member["node_id"] for member in members if member["voter"]]

    async def grow(self, *names):
        for name in names:
            await self.change("add", name, self.at(name))
        for name in names:
            await self.change("promote", name)

    def connect(self, name):
        address = f"unix:{self.nodes[name].socket}"
        return tenure.connect(address, ttl_ms=120_000, timeout=DEADLINE_S, connect_timeout=DEADLINE_S)


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path)
    yield made
    for process in made.nodes.values():
        process.kill()


class Load:
    """Takes tokens all the time. No call may fail, and each token is higher than the last."""

    def __init__(self, client):
        self.client = client
        self.tokens = []
        self.going = True

    async def __aenter__(self):
        self.task = asyncio.create_task(self.work())
        return self

    async def work(self):
        while self.going:
            self.tokens.append(await new_token(self.client))

    async def __aexit__(self, *_):
        self.going = False
        await self.task
        self.tokens.append(await new_token(self.client))
        assert self.tokens == sorted(set(self.tokens))


@pytest.mark.process
async def test_cluster_grows_shrinks_and_moves_under_load(site):
    n1, n2, n3, n4 = map(site.start, NAMES[:4])
    await n1.ready()
    await site.grow("n2", "n3")
    async with site.connect("n2") as client, client.lease("kept", wait=DEADLINE_S) as kept, Load(client) as load:
        n3.kill()
        assert "without a quorum" in await site.change("remove", "n1", of="n2", status=1)
        await site.change("replace", "n3", "n4", site.at("n4"), of="n2")
        assert "n1 could bootstrap a second cluster" in await site.ask("status")
        assert "the cluster stops if either fails" in await site.change("remove", "n1", of="n2")
        await eventually(lambda: "n1 is not a member" in str(n1.get("readyz")), DEADLINE_S)
        await site.change("remove", "n4", of="n2")
        n1.kill()
        n4.kill()
        assert (await client.get_lease("kept")).holders[0].token == kept.token
    await site.ask("cluster", "snapshot", of="n2")
    n2.kill()
    await site.start("n2", knows="n5").ready()  # the settings count no more
    assert await site.voters("n2") == ["n2"]
    saved = max((site.folder / "n2" / "snapshots").glob("*.snapshot"))
    assert json.loads(await command("backup", "verify", saved, "--json"))["last_token"] == load.tokens[-1]


@pytest.mark.process
async def test_five_voters_survive_move_restart_and_restore(site):
    n1, n2, n3, n4, _ = map(site.start, NAMES[:5])
    await n1.ready()
    async with site.connect("n1") as client, Load(client) as load:
        await site.grow("n2", "n3")
        n3.kill()  # it never hears of n4 and n5 from n1
        await site.grow("n4", "n5")
        await site.ask("cluster", "transfer-leader", "n5")
        await site.start("n3").ready()
        # Neither can find the other, unless the log tells where it is.
        for moved in (n2, n4):
            moved.kill()
            site.ports[moved.node] = free_ports(1)[0]
            await site.change("move", moved.node, site.at(moved.node))
        await all_ready([site.start("n2"), site.start("n4")])
        await site.ask("cluster", "transfer-leader", "n2")
        await eventually(lambda: site.nodes["n4"].get("readyz")[1]["leader"] == "n2", DEADLINE_S)
    for process in site.nodes.values():
        process.kill()
    await all_ready([site.start(name) for name in NAMES[:5]])
    assert await site.voters() == NAMES[:5]
    await site.ask("backup", "save", site.folder / "saved")
    async with site.connect("n1") as client, Load(client) as later:
        for name in NAMES[1:5]:
            await site.change("remove", name)
            site.nodes[name].kill()
    assert later.tokens[0] > load.tokens[-1]
    assert "remove n5" in await site.ask("audit", "--json")

    for number, source in enumerate(([site.folder / "saved"], [])):
        (folder := site.folder / f"r{number}").mkdir()
        ports = dict(zip("ab", free_ports(2), strict=True))
        first = site.nodes["a"] = Process(folder, "a", {"a": ports["a"]}, cluster_id="c2", **TIMING)
        second = site.nodes["b"] = Process(folder, "b", ports, cluster_id="c2", bootstrap=False, **TIMING)
        await command("backup", "restore", *source, **first.settings)
        first.start()
        second.start()
        await first.ready()
        await site.change("add", "b", f"127.0.0.1:{ports['b']}", of="a")
        await site.change("promote", "b", of="a")
        async with site.connect("b") as client:
            assert await new_token(client) > later.tokens[-1]
        assert await site.voters("b") == ["a", "b"]
        first.kill()
        second.kill()
