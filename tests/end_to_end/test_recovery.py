"""The runbook's recoveries, with real processes and a server that records what reaches it."""

import asyncio
import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest
import tenure

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from tests.cli.cluster.scenes import paste
from tests.docs.page import block
from tests.end_to_end.operating import DEADLINE_S, PATIENT, command
from tests.services.translate.webhook_server import SECRET, Server
from tests.support.sidecars import all_ready, one, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

POLLER = """
import asyncio, pathlib, sys, urllib.request, tenure
agent = tenure.Agent("payer")
folder = pathlib.Path(sys.argv[2])

@agent.leader("poller")
async def poll(lease):
    paid = int(lease.last_checkpoint or 0)
    while True:
        if (folder / f"order-{paid + 1}").exists():
            paid += 1
            await asyncio.to_thread(urllib.request.urlopen, sys.argv[1], str(paid).encode())
            await lease.checkpoint(paid)
            (folder / f"paid-{paid}").touch()
        await asyncio.sleep(0.02)

agent.run()
"""
JUMPING_CLOCK = """
import os
from sidecar.host.clock import SystemClock
read = SystemClock.wall_ms
SystemClock.wall_ms = lambda self: read(self) + os.path.exists({flag!r}) * 365 * 86_400_000
"""


@pytest.fixture
async def server():
    server = Server()
    async with await asyncio.start_server(server.answer, "127.0.0.1", 0) as listening:
        server.url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}/in"
        yield server


@pytest.fixture
def node(tmp_path, server):
    (tmp_path / "hooks.key").write_text(SECRET)
    node = one(tmp_path, hooks_allowed=server.url, hooks_key=tmp_path / "hooks.key")
    yield node
    node.kill()


@pytest.fixture
def nodes(tmp_path):
    nodes = list(three(tmp_path, **PATIENT).values())
    yield nodes
    for node in nodes:
        node.kill()


def received(server):
    return [json.loads(body) for _, _, body in server.requests]


async def start(*nodes):
    for node in nodes:
        node.start()
    await all_ready(nodes)


async def ask(node, words, status=0):
    result = await paste(f"tenure {words} --address {node.address}")
    assert status in (None, result.status), result.text
    return result.text


async def shown(node, words, text, *, present=True):
    async def check():
        return (text in await ask(node, words, None)) == present

    await eventually(check, DEADLINE_S, f"{text!r} in {words}: {present}", poll_s=0.2)


async def restore(node, file):
    node.kill()
    shutil.rmtree(node.settings["data_dir"])
    node.settings |= {"cluster_id": "c2", "bootstrap": "false"}
    advice = await command("backup", "restore", file, **node.settings)
    await start(node)
    return advice


@contextmanager
def program(node, *arguments):
    environment = {**base_environment(), "TENURE_ADDRESS": node.address}
    with subprocess.Popen([sys.executable, "-c", *arguments], env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


async def define(node, *names, **options):
    common = {"owner": "ann", "runbook_url": "https://r.example", "schedule": "every 1s"}
    file = node.folder / "jobs.json"
    file.write_text(json.dumps({"jobs": [{"name": name, **common, **options} for name in names]}))
    await ask(node, f"job apply -f {file}")


@pytest.mark.parametrize("advances", [True, False])
async def test_advanced_checkpoint_repeats_no_payment(node, server, tmp_path, advances):
    async def order(*numbers):
        for number in numbers:
            (tmp_path / f"order-{number}").touch()
        await eventually((tmp_path / f"paid-{numbers[-1]}").exists, DEADLINE_S)

    await start(node)
    with program(node, POLLER, server.url, tmp_path):
        await order(1, 2, 3)
        await ask(node, f"backup save {tmp_path}/state.backup")
        await order(4, 5)
    advice = await restore(node, tmp_path / "state.backup")
    assert "  default/poller\nStop their agents" in advice
    for words in ("status", "lease get poller"):
        await shown(node, words, "leaders repeat work from old checkpoints")
    resume = advice.rpartition("tenure ")[2].strip()
    await ask(node, resume)
    await ask(node, "kill --fleet")
    await ask(node, resume, status=1)
    await ask(node, "resume --fleet --reason checked")
    if advances:
        with program(node, block("operate/runbook-sidecars.md", "lease.checkpoint(")) as repair:
            assert await asyncio.to_thread(repair.wait, DEADLINE_S) == 0
    with program(node, POLLER, server.url, tmp_path):
        await order(6)
    assert received(server) == ([1, 2, 3, 4, 5, 6] if advances else [1, 2, 3, 4, 5, 4, 5, 6])


async def test_rehearsal_notifies_nobody(node, server, tmp_path):
    await start(node)
    await define(node, "tick", on_missed=server.url, starting_deadline="1s")
    server.answers = ["HTTP/1.1 503 Unavailable"]  # The backup gets a pending notification.
    await eventually(lambda: server.requests, DEADLINE_S)
    await ask(node, f"backup save {tmp_path}/state.backup")
    node.kill()
    del node.settings["hooks_allowed"]
    server.requests.clear()
    await restore(node, tmp_path / "state.backup")
    await shown(node, "status", "hooks_allowed")
    assert not server.requests


async def test_clock_jump_is_loud_until_repaired(node, server, tmp_path):
    flag = tmp_path / "ahead"
    node.use_prelude(JUMPING_CLOCK.format(flag=str(flag)))
    await start(node)
    runs = []
    failing = False

    def events():
        return [each["type"] for each in received(server)]

    async def tick(run):
        runs.append(run)
        assert not failing

    async with tenure.connect(node.address) as client:
        await define(node, "tick-a", "tick-b", on_missed=server.url, on_recovery=server.url, retry={"attempts_max": 1})
        await define(node, "by-hand", schedule="manual", on_missed=server.url)
        client.job("tick-*")(tick)
        working = asyncio.create_task(client.work())
        flag.touch()
        await eventually(lambda: events().count("job.recovered") >= 2, DEADLINE_S)
        flag.unlink()
        await eventually(lambda: events().count("job.held") == 2, DEADLINE_S)
        await shown(node, "status", "A clock was ahead, so 2 jobs are not due")
        assert "exported, deleted and applied" in await ask(node, "status --all -o wide", status=1)
        assert "clock-repair.yaml" in await ask(node, "explain tick-a")
        assert "Backfill" not in str([each for each in received(server) if each["type"] == "job.held"])
        await ask(node, "job trigger tick-a --reason test --wait")  # This success is no recovery.

        (tmp_path / "repair.yaml").write_text(await ask(node, "job export tick-"))
        await ask(node, "job delete 'tick-*' --reason clock --yes")
        await ask(node, f"job apply -f {tmp_path}/repair.yaml")
        runs.clear()
        await eventually(lambda: len({run.job for run in runs}) == 2, DEADLINE_S)
        await shown(node, "status", "clock was ahead", present=False)
        await ask(node, "status --all")
        assert events()[events().index("job.held") :] == ["job.held"] * 2

        failing = True
        await shown(node, "status", "of 2 jobs failed")
        await shown(node, "explain tick-a", "tick-a: failed")
        await shown(node, "job ls", "failed")
        working.cancel()
        await asyncio.wait([working])


async def test_emptied_voter_warns_until_restored(node, tmp_path):
    file = tmp_path / "backups/state.backup"
    file.parent.mkdir()
    for name in ("peers", "bootstrap", "insecure"):
        del node.settings[name]
    sockets = {"agent_socket": tmp_path / "agent", "operator_socket": node.settings.pop("socket")}
    node.settings |= {"single": "true", "backup_dir": file.parent, **sockets}
    node.use_prelude("from sidecar.server import scheduled_backups\nscheduled_backups.POLL_S = 1")
    await start(node)
    await define(node, "bill", schedule="manual")
    await ask(node, f"backup save {file}")
    node.kill()

    shutil.rmtree(node.settings["data_dir"])
    await start(node)
    await shown(node, "status", f"The newest is {file.parent}/")
    node.kill()

    shutil.rmtree(node.settings["data_dir"])
    await command("backup", "restore", file, **node.settings)
    before = set(file.parent.iterdir())
    await start(node)
    await eventually(lambda: set(file.parent.iterdir()) - before, DEADLINE_S)
    assert "earlier one's backups" not in await ask(node, "status")


async def test_last_line_of_corrupt_voter_advises_restore(node):
    await start(node)
    await ask(node, "cluster snapshot")
    node.terminate()
    assert await node.ended() == 0 and node.events()[-1]["event"] == "stopped"
    for file in (node.settings["data_dir"] / "snapshots").iterdir():
        file.write_bytes(b"damaged")
    node.start()
    assert await node.ended() == 3
    assert "tenure backup restore" in node.lines()[-1]


async def test_members_shows_addresses_changed_after_a_move(nodes):
    first = nodes[0]
    await start(*nodes)
    await ask(first, f"cluster move n2 127.0.0.1:{free_ports(1)[0]} --reason test")
    addresses = {node.node: f"127.0.0.1:{port}" for node, port in zip(nodes, free_ports(3), strict=True)}
    for node in nodes:
        node.kill()
        node.settings["peers"] = ",".join(map("=".join, addresses.items()))
    await start(*nodes)
    for address in addresses.values():
        await shown(first, "cluster members", address)
    text = await ask(first, "cluster members")
    assert dict(re.findall(r"^(n\d) +(127\S+)", text, re.M)) == addresses
    for printed in re.findall(r"tenure (cluster move .*)", text):
        await command(*shlex.split(printed))
    await shown(first, "cluster members", "recorded", present=False)


async def test_cluster_survives_lost_ca_key(nodes, tmp_path):
    for directory in (tmp_path / "lost", tmp_path / "new"):
        await command("config", "init", "n1=a", "n2=b", "n3=c", "--cluster", "c1", "--out", directory)
        for node in nodes:
            node.kill()
            files = {"cert": f"{node.node}.pem", "key": f"{node.node}.key", "ca": "ca.pem"}
            node.settings |= {f"peer_tls_{kind}": directory / node.node / file for kind, file in files.items()}
            node.settings |= {"insecure": "false", "bootstrap_listen_ms": 0}
        await start(*nodes)
        await define(nodes[0], directory.name, schedule="manual")
    assert "lost" in await ask(nodes[1], "job ls")
