"""Tests of the HTTP server that the dashboard and the health endpoints share."""

import asyncio
import socket
from contextlib import suppress

import pytest
import uvloop

from sidecar.web.http import HttpServer, text_response
from tests.services.api import DEADLINE_S


class Greeter(HttpServer):
    async def handle(self, request, body, client):
        return text_response(200, "hello")


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("iterations", range(7))
def test_stop_closes_a_connection_at_every_stage_of_being_accepted(new_loop, iterations):
    async def connect_and_stop(client):
        server = Greeter()
        await server.start("127.0.0.1", 0)
        client.connect(("127.0.0.1", server.port))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.stop()

    with socket.socket() as client, asyncio.Runner(loop_factory=new_loop) as runner:
        client.settimeout(DEADLINE_S)
        runner.run(connect_and_stop(client))
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
