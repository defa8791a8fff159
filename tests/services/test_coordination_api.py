"""Elections and the dedup log work over gRPC in a copy of the sidecar that has neither jobs nor extensions."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import tenure

import sidecar
from tests.support import standalone
from tests.support.waiting import eventually

pytestmark = [pytest.mark.gate, pytest.mark.process]


@pytest.fixture
def environment(tmp_path):
    """The environment of a process that imports the reduced copy."""
    shutil.copytree(Path(sidecar.__file__).parent, tmp_path / "sidecar")
    for name in ("jobs", "extensions"):
        shutil.rmtree(tmp_path / "sidecar/core" / name)
    return os.environ | {"PYTHONPATH": str(tmp_path), "PYTHONSAFEPATH": "1"}


@contextlib.asynccontextmanager
async def serving(environment, tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    node = await asyncio.create_subprocess_exec(sys.executable, standalone.__file__, tmp_path, env=environment, **pipes)
    try:
        assert await asyncio.wait_for(node.stdout.readline(), 60) == b"serving\n"
        yield f"unix:{tmp_path}/sock"
        await asyncio.wait_for(node.communicate(b""), 60)
        assert node.returncode == 0
    finally:
        if node.returncode is None:
            node.kill()
            await node.wait()


def test_copy_cannot_load_jobs(environment):
    command = [sys.executable, "-c", "import sidecar.core.machine"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert "No module named 'sidecar.core.extensions'" in done.stderr


async def test_leader_is_elected_and_replaced(environment, tmp_path):
    terms = []

    def make_replica(name, address):
        agent = tenure.Agent("shop", address)

        @agent.leader("poller")
        async def lead(lease):
            terms.append((name, lease.token))
            await asyncio.Event().wait()

        return agent.lifespan()

    async with serving(environment, tmp_path) as address, contextlib.AsyncExitStack() as first:
        await first.enter_async_context(make_replica("first", address))
        await eventually(lambda: terms, 30)
        async with make_replica("second", address):
            await first.aclose()
            await eventually(lambda: len(terms) == 2, 30)
    assert terms == [("first", 1), ("second", 2)]


async def test_key_completes_once_across_a_restart(environment, tmp_path):
    bank = Mock()

    async def charge(order):
        bank.charge(order)
        return f"receipt {bank.charge.call_count}"

    for _ in range(2):
        async with serving(environment, tmp_path) as address:
            agent = tenure.Agent("shop", address)
            once = agent.idempotent(key=lambda order: order)(charge)
            async with agent.lifespan():
                assert [await once("order-7"), await once("order-7")] == ["receipt 1"] * 2
    bank.charge.assert_called_once_with("order-7")


async def test_mismatch_names_the_input_that_differs(environment, tmp_path):
    async def charge(order, amount):
        return amount

    async with serving(environment, tmp_path) as address:
        agent = tenure.Agent("billing", address=address)
        once = agent.idempotent(key=lambda order, amount: order)(charge)
        async with agent.lifespan():
            assert await once("order-7", 20) == 20
            with pytest.raises(tenure.RecordMismatch, match=r"with another value of amount\."):
                await once("order-7", 50)
