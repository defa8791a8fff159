"""Forked children of a process that is connected to a real sidecar."""

from __future__ import annotations

import asyncio
import os

import pytest
import tenure

from tests.client.sidecar_helpers import line, program, start_program
from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_forked_child_cannot_use_or_disturb_the_run(sidecar: Process) -> None:
    async with program("fork-work", sidecar.address, "4") as process, asyncio.timeout(60):
        out, _ = await process.communicate()
        assert out.decode().splitlines() == [
            "thread 0 0 0 0",
            "loop 0 0 0 0",
            "cleanup here",
            "states succeeded succeeded succeeded",
        ]


async def test_children_that_outlive_an_agent_do_not_delay_its_replacement(sidecar: Process) -> None:
    async with program("hold-with-children", sidecar.address, "job") as process:
        assert process.stdin is not None
        try:
            word, token = (await line(process)).split()
            assert word == "token"
            # asyncio closes the standard input of a process that has exited, and that would end the children.
            with os.fdopen(os.dup(process.stdin.get_extra_info("pipe").fileno()), "wb"):
                process.kill()
                async with tenure.connect(sidecar.address) as client:
                    assert (await client.acquire("job", wait=20)).token > int(token)
        finally:
            process.stdin.close()
        await output(process)  # The pipe stays open until the last child has exited.


async def output(process: asyncio.subprocess.Process, timeout: float = 60.0) -> str:
    async with asyncio.timeout(timeout):
        out, _ = await process.communicate()
    return out.decode()


@pytest.mark.parametrize("kind", ["fork-sync", "fork-async", "fork-uvloop"])
async def test_forked_children_cannot_use_or_disturb_the_client(sidecar: Process, kind: str) -> None:
    """Rules out that a forked child hangs on the parent's channel, or disturbs it."""
    async with tenure.connect(sidecar.address, session=False) as observer:
        watch = observer.watch(kinds=[tenure.EventKind.SESSION_DETACHED, tenure.EventKind.LEASE_RELEASED])
        seen: list[tenure.Event] = []

        async def collect() -> None:
            async for event in watch:
                seen.append(event)

        async with tenure.connect(sidecar.address):
            pass  # so that there is a revision to watch from
        collecting = asyncio.create_task(collect())
        await eventually(lambda: watch.revision > 0)
        out = await output(await start_program(kind, sidecar.address, "25"), timeout=120)
        assert out.splitlines()[-1:] == ["ok"], out
        session = out.split()[out.split().index("session") + 1]
        await eventually(lambda: any(event.session_id == session for event in seen))
        collecting.cancel()
        await asyncio.wait({collecting})
        # The parent's stream never broke, and its lease was given back once: by itself.
        kinds = [event.kind for event in seen if event.session_id == session]
        assert kinds == [tenure.EventKind.LEASE_RELEASED], (kinds, out)


async def test_forked_child_does_not_consume_parent_responses(sidecar: Process) -> None:
    assert (await output(await start_program("fork-reader", sidecar.address))).split() == ["ok"]


async def test_child_forked_without_open_client_can_connect(sidecar: Process) -> None:
    """Before the first, and after the last."""
    assert (await output(await start_program("fork-first", sidecar.address), timeout=120)).split() == 9 * ["0"]


async def test_multiprocessing_child_leaves_parent_lease_valid(sidecar: Process) -> None:
    out = await output(await start_program("fork-multiprocessing", sidecar.address))
    assert out.split() == ["forked", "valid"], out
