"""The installation steps of docs/operate/scale.md, on three hosts that are network and mount namespaces.

systemd does not run here. Each host runs the unit's command, and can write only to the directories that the unit names.
"""

import configparser
import contextlib
import sys
from pathlib import Path

import pytest

from chaos.live.namespaces import Namespace, missing, open_all
from sidecar.cli.app import run
from sidecar.dev.errors import DevError
from sidecar.dev.processes import Process
from tests.support.sidecars import START_S
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TENURE = str(Path(sys.executable).with_name("tenure"))
HOSTS = {f"n{number}": f"10.79.0.{number}" for number in (1, 2, 3)}


async def connect(host, switch, node):
    await switch.run("ip", "link", "add", node, "type", "veth", "peer", "name", "eth0", "netns", str(host.pid))
    await switch.run("ip", "link", "set", node, "master", "lan", "up")
    await host.run("ip", "-batch", "-", text=f"link set lo up\nlink set eth0 up\naddr add {HOSTS[node]}/24 dev eth0\n")


async def install(host, directory):
    """Copy a node's directory to its host, and return the unit's command."""
    unit = configparser.ConfigParser()
    unit.read(directory / "tenure.service")
    service = unit["Service"]
    writable = [
        f"/run/{service['RuntimeDirectory']}",
        *(f"/var/lib/{name}" for name in service["StateDirectory"].split()),
    ]
    script = f"""
        for each in /etc /var/lib /run; do mount -t tmpfs none $each; done
        cp -r {directory} /etc/tenure
        for each in {" ".join(writable)}; do mkdir $each; mount -t tmpfs none $each; done
        for each in /etc /var/lib /run /; do mount -o remount,bind,ro $each; done
    """
    await host.run("sh", "-ec", script)
    return ["env", service["Environment"], TENURE, *service["ExecStart"].split()[1:]]


async def test_three_steps_give_mutual_tls_and_backups(tmp_path):
    if why := missing("ip"):
        pytest.skip(why)
    cluster = ["--cluster", "prod", "--out", str(tmp_path)]
    assert run(["config", "init", *(f"{node}={address}" for node, address in HOSTS.items()), *cluster]) == 0
    switch = Namespace("net")
    hosts = {node: Namespace("net", "mount") for node in HOSTS}
    nodes = []
    async with contextlib.AsyncExitStack() as stack:
        for space in (switch, *hosts.values()):
            stack.push_async_callback(space.close)
        await open_all([switch, *hosts.values()])
        await switch.run("ip", "link", "add", "lan", "up", "type", "bridge")
        for node, host in hosts.items():
            await connect(host, switch, node)
            command = await install(host, tmp_path / node)
            nodes.append(Process(node, [*host.inside, *command], {}, tmp_path / f"{node}.log", lambda _: None))
            await nodes[-1].start()
            stack.push_async_callback(nodes[-1].kill)

        def have_backups():
            assert all(node.running for node in nodes), [node.log_tail() for node in nodes]
            return all(
                list(Path(f"/proc/{host.pid}/root/var/lib/tenure-backups").glob("*.backup")) for host in hosts.values()
            )

        await eventually(have_backups, START_S)
        first = hosts["n1"]
        assert "is intact" in await first.run("sh", "-c", f"{TENURE} backup verify /var/lib/tenure-backups/*.backup")

        assert run(["certs", "--operator", "ann", *cluster]) == 0
        remote = [
            TENURE,
            "auth",
            "whoami",
            f"--address={HOSTS['n2']}:7071",
            f"--tls-ca={tmp_path}/ca.pem",
            "--timeout=60",
        ]
        assert "ann" in await first.run(*remote, f"--tls-cert={tmp_path}/ann.pem", f"--tls-key={tmp_path}/ann.key")
        with pytest.raises(DevError, match="handshake failed"):
            await first.run(*remote)
        with pytest.raises(DevError, match="ReadWritePaths"):
            await first.run(TENURE, "config", "check", "--config=/etc/tenure/tenure.toml", "--backup-dir=/var/lib")
