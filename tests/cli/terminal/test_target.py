"""A command's choice among several addresses while name lookups are slow."""

import asyncio
import socket
import threading

from tenure._session.connection.addresses import parse_addresses

from sidecar.cli.terminal.target import Target
from tests.support.name_server import name_server


def test_hung_lookup_delays_neither_the_next_address_nor_the_exit(monkeypatch):
    monkeypatch.setattr("sidecar.cli.terminal.target.READY_TIMEOUT_S", 0.01)
    monkeypatch.setattr("tenure._session.connection.addresses.LOOKUP_TIMEOUT", 3_600)
    with socket.create_server(("127.0.0.1", 0)) as listener, name_server("hung.test"):
        port = listener.getsockname()[1]
        candidates = parse_addresses(f"hung.test:{port},quick.test:{port}")
        chosen = []
        choice = Target(timeout=60)._choose_address(candidates, None, prefer_ready=False)
        command = threading.Thread(target=lambda: chosen.append(asyncio.run(choice)))
        command.start()
        command.join(60)
        # With the resolved address, gRPC needs no second lookup within the readiness check.
        assert [(each.host, each.found_at) for each in chosen] == [("quick.test", f"ipv4:127.0.0.1:{port}")]
