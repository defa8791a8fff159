"""``tenure worker`` waits for a cluster that is starting, and for nothing else."""

import asyncio
import subprocess
import sys

import pytest

from tests.cli.programs.test_worker import environment
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

# The worker with shorter connection attempts, each of which prints a line.
PROGRAM = """
import runpy, tenure, sidecar.cli.programs.worker as worker
worker.CONNECT_S, connect = 1.0, tenure.connect
tenure.connect = lambda *address, **options: print("attempt", flush=True) or connect(*address, **options)
runpy.run_module("sidecar", run_name="__main__")
"""
WORKER = [sys.executable, "-c", PROGRAM, "worker", "--job", "a", "--", "true"]


async def failure(address, **variables):
    done = await asyncio.to_thread(
        subprocess.run, WORKER, env=environment(address) | variables, capture_output=True, text=True, timeout=90
    )
    assert done.returncode and "Traceback" not in done.stderr
    return done.stderr


async def test_worker_waits_for_socket_and_leader(tmp_path):
    node = sidecars.one(tmp_path, tenants="acme", bootstrap="false")
    log = tmp_path / "worker.log"

    async def until_printed(text, count=1):
        await eventually(lambda: log.read_text().count(text) >= count or worker.poll(), sidecars.START_S)
        assert worker.poll() is None, log.read_text()

    with log.open("w") as output:
        worker = await asyncio.to_thread(
            subprocess.Popen, WORKER, env=environment(node.address), stdout=output, stderr=output
        )
    try:
        await until_printed("there is no such socket")
        node.start()
        await node.listening()
        await until_printed("attempt", log.read_text().count("attempt") + 2)
        node.kill()
        node.settings["bootstrap"] = "true"
        node.start()
        await until_printed("serves a of acme")
        assert log.read_text().count("waiting") == 1
        assert "acmee" in await failure(node.address, TENURE_TENANT="acmee")
    finally:
        worker.kill()
        worker.wait()
        node.kill()


async def test_impossible_socket_path_fails(tmp_path):
    (tmp_path / "file").touch()
    assert "Not a directory" in await failure(f"unix:{tmp_path}/file/s")


async def test_failed_handshake_ends_the_wait():
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        assert "the connection failed" in await failure(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
