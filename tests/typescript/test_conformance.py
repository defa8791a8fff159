"""The TypeScript client against the conformance program."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from sidecar.dev.processes import tie_to_parent
from tests.conformance.test_conformance import PATIENCE_S, conformance, often
from tests.services.work import apply

pytestmark = pytest.mark.process

CLIENT = Path(__file__).with_name("conformance_client.cjs")


async def test_the_client_misses_no_requirement() -> None:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    async with conformance() as tested:
        await apply(tested.direct, often("tested"))
        client = await asyncio.create_subprocess_exec(
            *tie_to_parent([node, str(CLIENT)]),
            env={**os.environ, "TENURE_ADDRESS": tested.address},
            stdout=asyncio.subprocess.PIPE,
        )
        assert client.stdout is not None
        try:
            async with asyncio.timeout(PATIENCE_S):
                assert await client.stdout.readline() == b"LeaseLost\n"  # no renewal was confirmed
                await tested.over.wait()
        finally:
            if client.returncode is None:
                client.kill()
            await client.communicate()
    assert not [line for line in tested.verdict.values() if line.startswith("MISSED")], tested.verdict
    kept = {requirement for requirement, line in tested.verdict.items() if line.startswith("kept")}
    assert {1, 3, 9, 10, 11, 12, 13, 15} <= kept, tested.verdict
    assert tested.status == 0
