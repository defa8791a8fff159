"""A real sidecar names a hung DNS lookup, and still stops on a signal."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.live import tampered
from chaos.live.fault_kinds import HANG_MS
from chaos.live.launcher import TAMPERED
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from sidecar.tls.issue import write_development_certificates
from tests.support.sidecars import START_S, Process, one
from tests.support.waiting import eventually

pytestmark = pytest.mark.process
NAME = f"127.0.0.1{tampered.DOMAIN}"


@pytest.fixture
def node() -> Iterator[Process]:
    with tempfile.TemporaryDirectory(prefix="t-") as made:
        folder = Path(made)
        certs = folder / "certs"
        write_development_certificates(certs, ["n1"], "c1")
        process = one(
            folder,
            insecure=None,
            peer_tls_cert=certs / "n1.pem",
            peer_tls_key=certs / "n1.key",
            peer_tls_ca=certs / "ca.pem",
        )
        process._command = TAMPERED
        yield process
        process.kill()


async def start_until_lookup_hangs(node: Process) -> None:
    (node.folder / "delay").write_bytes(tampered.NUMBER.pack(HANG_MS))
    node.start(environment={**base_environment(), tampered.LOOKUP_DELAY: str(node.folder / "delay")})
    await eventually(lambda: f"the DNS lookup of {NAME} has taken" in node.log.read_text(), START_S)


@pytest.mark.parametrize(
    ("setting", "value"),
    [("peers", "n1={name}"), ("peers", "n1=127.0.0.1:{port},n2={name},n3={other}"), ("http_listen", "{name}")],
)
async def test_signal_stops_node_during_hung_lookup(node: Process, setting: str, value: str) -> None:
    ports = free_ports(3)
    node.settings[setting] = value.format(port=ports[0], name=f"{NAME}:{ports[1]}", other=f"{NAME}:{ports[2]}")
    await start_until_lookup_hangs(node)
    node.terminate()
    assert await node.ended() == 0


async def test_node_starts_once_its_own_name_resolves(node: Process) -> None:
    node.settings["peers"] = f"n1={NAME}:{free_ports(1)[0]}"
    await start_until_lookup_hangs(node)
    with (node.folder / "delay").open("r+b") as delay:
        delay.write(tampered.NUMBER.pack(0))
    await node.ready()
