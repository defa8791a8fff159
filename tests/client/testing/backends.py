"""Fixtures that run a test against both the fake cluster and a real sidecar."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import pytest
import tenure
from tenure import testing

from tests.support import sidecars
from tests.support.waiting import eventually

JOB: dict[str, Any] = {"owner": "team", "runbook_url": "https://wiki.test/job"}
UNFINISHED = ("pending", "running", "retrying")


@pytest.fixture(scope="module")
def real() -> Iterator[sidecars.Process]:
    with sidecars.running_sync() as sidecar:
        yield sidecar


@pytest.fixture(params=["fake", "real"])
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    with testing.cluster() if request.param == "fake" else nullcontext(request.getfixturevalue("real")) as backend:
        yield backend.address


@pytest.fixture
async def client(address: str) -> AsyncIterator[tenure.Client]:
    async with tenure.connect(address, agent="one") as opened:
        yield opened


@pytest.fixture
def name() -> str:
    """A name that no other test uses: they share the real sidecar."""
    return f"n{uuid.uuid4().hex[:12]}"


@contextmanager
def rejected(kind: type[tenure.TenureError], reason: str) -> Iterator[None]:
    with pytest.raises(kind) as caught:
        yield
    assert caught.value.reason == reason


async def outcome(client: tenure.Client, name: str) -> tenure.OccurrenceInfo:
    """Wait until the job's only occurrence has ended or is held."""

    async def finished() -> bool:
        return (await client.occurrences(name))[0].state not in UNFINISHED

    await eventually(finished)
    return (await client.occurrences(name))[0]
