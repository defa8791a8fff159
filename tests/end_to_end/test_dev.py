"""``tenure dev`` as a process: it works, takes orders, and leaves nothing behind however it ends."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import tenure

from sidecar.dev.errors import DevError
from tests.support.dev_process import READY_S, Dev, running
from tests.support.stops import signal_until_exit
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.fixture
async def dev(tmp_path: Path) -> AsyncIterator[Dev]:
    async with running(tmp_path) as dev:
        yield dev


@pytest.mark.quick
async def test_dev_cluster_takes_commands_and_cleans_up(dev: Dev, tmp_path: Path) -> None:
    await eventually(dev.working, READY_S)
    said = (await dev.order(order="kill", target="holder"))["said"]
    assert re.match(r"killed agent-\d, the holder. To follow its work: tenure explain digest \S+Z$", said), said
    await dev.says(r"agent-\d leads editor")
    await dev.goes_on()
    # Who leads now, which need not be who led before.
    killed = (await dev.order(order="kill", target="leader"))["said"].split()[1].rstrip(",")

    async def other_leader() -> bool:
        status = await dev.status()
        return bool(status["leader"]) and status["leader"] != killed

    await eventually(other_leader, 20)
    # The command waits only briefly for readiness. The test waits for it below.
    said = (await dev.order(order="restart", target="all"))["said"]
    assert said.removesuffix("; not ready yet") == f"started {killed}"
    assert "is partitioned" in (await dev.order(order="partition", target="1", one_way=False))["said"]
    assert (await dev.order(order="heal"))["said"] == "all links are healed"
    await eventually(dev.working, READY_S)
    status = await dev.status()
    dev.process.terminate()
    await dev.ended()
    assert dev.process.returncode == 0
    assert (status["work"]["twice"], status["work"]["never"]) == (0, 0)
    assert "all data was removed" in dev.output.read_text()
    assert os.listdir(tmp_path) == [dev.output.name]


async def test_dev_exports_addresses_and_dashboard_url(dev: Dev) -> None:
    await eventually(dev.working, READY_S)
    command = [sys.executable, "-m", "sidecar", "dev", "--state-dir", str(dev.folder.root), "env"]
    exported = dict(
        re.findall(r"export (\w+)=(\S+)", await asyncio.to_thread(subprocess.check_output, command, text=True))
    )
    assert exported["TENURE_ADDRESS"] == ",".join(node["address"] for node in (await dev.status())["nodes"])
    page = await asyncio.to_thread(urllib.request.urlopen, exported["TENURE_PAGE"], timeout=10)
    with page:
        assert b"Tenure" in page.read()
    environment = await asyncio.to_thread(Path(f"/proc/{(await dev.status())['nodes'][0]['pid']}/environ").read_text)
    assert f"TENURE_PAGE_URL={exported['TENURE_PAGE']}" in environment.split("\0")
    for_agents = await asyncio.to_thread(subprocess.check_output, [*command, "--agent"], text=True)
    (addresses,) = re.findall(r"TENURE_ADDRESS=(\S+)", for_agents)
    assert addresses == ",".join(f"unix:{dev.folder.agent_socket(node)}" for node in ("n1", "n2", "n3"))
    async with tenure.connect(addresses) as client:
        with pytest.raises(tenure.PermissionDenied, match="job digest is protected"):
            await client.delete_job("digest")


async def test_kept_cluster_gets_a_dashboard_link_again(tmp_path: Path) -> None:
    for _ in range(2):
        dev = Dev(tmp_path / "dev", options=("--keep", "--no-agents"))
        try:
            await eventually(lambda dev=dev: "#token=" in dev.output.read_text(), READY_S)
        finally:
            dev.process.terminate()
            await dev.ended()


async def test_blocked_terminal_does_not_stall_cluster(tmp_path: Path) -> None:
    """As with Ctrl-S, or a pager: the links between the nodes go on."""
    there, full = os.pipe()
    os.set_blocking(full, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(full, bytes(4_096))
    os.set_blocking(full, True)
    dev = Dev(tmp_path / "dev", terminal=full)
    try:
        await eventually(dev.working, READY_S)
        await dev.goes_on()
    finally:
        dev.process.terminate()
        await dev.ended()
        os.close(there)
        os.close(full)
    assert dev.process.returncode == 0


async def test_dev_commands_control_jobs(dev: Dev) -> None:
    await eventually(dev.working, READY_S)
    assert [job["name"] for job in (await dev.status())["jobs"]] == ["digest", "heartbeat"]
    assert (await dev.order(order="trigger", target="heartbeat"))["said"].startswith("triggered heartbeat: ")

    async def triggered() -> bool:
        return bool((await dev.job("heartbeat"))["totals"]["succeeded"])

    await eventually(triggered, 20)
    for order, mode in (("pause", "pause"), ("kill_job", "kill")):
        switch = (await dev.order(order=order, target=""))["said"].split()[-1]  # digest, the chosen one

        async def in_force(switch: str = switch, mode: str = mode) -> bool:
            job = await dev.job("digest")
            return (job["switch"], job["mode"]) == (switch, mode)

        await eventually(in_force)
        with pytest.raises(DevError, match=f"switch {switch}"):
            await dev.order(order="trigger", target="digest")
        assert (await dev.order(order="resume", target="digest"))["said"].startswith("digest resumed")
        await dev.goes_on()
    status = await dev.status()
    assert (status["work"]["twice"], status["work"]["never"], status["work"]["partial"]) == (0, 0, 0)


async def test_second_cluster_in_same_directory_is_rejected(dev: Dev) -> None:
    await eventually(dev.started)
    second = Dev(dev.state, output="second.txt")
    await second.ended()
    assert second.process.returncode == 1
    assert f"(process {dev.process.pid}): stop it, or choose another directory" in second.output.read_text()


async def test_nothing_survives_a_supervisor_that_is_killed(dev: Dev) -> None:
    await eventually(dev.working, READY_S)
    dev.process.kill()
    await dev.ended()


POLLER = """
import asyncio, tenure
agent = tenure.Agent("shop")

@agent.leader("poller")
async def poll(lease):
    print("token", lease.token)
    await asyncio.Event().wait()

agent.run()
print("stopped gracefully")
"""
LEADERS = {
    "wrapper": ("sh", "-c", '"$@"; true', "sh", sys.executable, "-c", POLLER),
    "lock": (
        *(sys.executable, "-m", "sidecar", "lock", "poller", "--", "sh", "-c"),
        "echo token $TENURE_FENCING_TOKEN; sleep 600",
    ),
}


@pytest.mark.parametrize("kind", LEADERS)
async def test_faults_replace_the_elected_replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setenv("TENURE_SINGLE", "true")
    monkeypatch.setenv("TENURE_JOIN", "127.0.0.1:21499")
    for name, value in {"ADDRESS": f"unix:{tmp_path}/other", "TOKEN": "x", "TLS_CA": "x", "TENANT": "acme"}.items():
        monkeypatch.setenv(f"TENURE_{name}", value)
    async with running(tmp_path, "--", *LEADERS[kind]) as dev:
        first, token = (await dev.says(r"(agent-\d) \| token (\d+)")).groups()
        await dev.says(f"{first} leads poller with fencing token {token}\n")
        assert (await dev.order(order="kill", target="elected"))["said"] == f"killed {first}, the elected agent"
        second, later = (await dev.says(rf"(agent-\d) \| token (?!{token}\n)(\d+)")).groups()
        assert int(later) > int(token)
        await dev.says(f"{second} leads poller with fencing token {later}\n")
        said = (await dev.order(order="partition", target="holder", one_way=False))["said"]
        assert said == f"n{second[-1]} is partitioned"
        await dev.says(rf"(?s)is partitioned.*(?!{second})agent-\d leads poller")
        await dev.says(f"started {first} again")
    assert dev.process.returncode == 0
    assert kind == "lock" or "| stopped gracefully" in dev.output.read_text()


@pytest.mark.parametrize("name", ["SIGINT", "SIGHUP", "SIGKILL"])
async def test_no_frozen_or_detached_descendant_survives(tmp_path: Path, name: str) -> None:
    script = "trap '' TERM HUP; (env -i setsid sleep 600 & echo pid $! $$ $PPID); sleep 600"
    async with running(tmp_path, "--", "sh", "-c", script) as dev:
        await dev.says(r"(?s)(\| pid.*){3}")
        for pid in map(int, " ".join(re.findall(r"\| pid (.*)", dev.output.read_text())).split()):
            dev.children.add(pid)
            os.kill(pid, signal.SIGSTOP)
        await dev.status()
        dev.process.send_signal(signal.Signals[name])
        if name == "SIGINT":
            await dev.says("Ctrl-C kills them now")
            await signal_until_exit(dev.process, signal.SIGINT)
        await dev.ended()
    assert name == "SIGKILL" or (dev.process.returncode, dev.state.exists()) == (0, False)


async def test_failing_replica_shows_error_and_restarts(tmp_path: Path) -> None:
    async with running(tmp_path, "--", sys.executable, "-c", "import no_such_module") as dev:
        await dev.says(r"(?s)agent-2 \| ModuleNotFoundError.*agent-2 exited with status 1.*started agent-2 again")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--"], "no command follows"),
        (["--", "no-such-program", "--help"], "check its spelling and PATH"),
        (["--", __file__], "put its interpreter before it"),
        (["--", "A=1", "true"], "no shell reads the command"),
        (["--no-agents", "--", "true"], "leave out --no-agents"),
        (["--replicas", "0", "--", "true"], "--replicas"),
        (["--replicas", "1000000", "--", "true"], "100"),
        (["--replicas", "2", "--no-agents"], "leave out one of them"),
        (["python", "poller.py"], "put '--' before it"),
    ],
)
async def test_bad_command_starts_nothing(tmp_path: Path, options: list[str], message: str) -> None:
    async with running(tmp_path, *options) as dev:
        await dev.ended()
    assert message in dev.output.read_text()
    assert (dev.process.returncode, dev.state.exists()) == (2, False)
