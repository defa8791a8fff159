"""Calls that agents make all day leave nothing for the garbage collector."""

import pytest

from tests.services.api import acquire, open_session, release
from tests.services.sessions.test_renewals import renew
from tests.support.garbage import no_garbage


@pytest.mark.gate
async def test_locks_and_renewals_leave_no_garbage(cluster):
    stubs = cluster.stubs()
    session = await open_session(stubs)
    with no_garbage("sidecar"):
        for _ in range(5):
            await release(stubs, session, "lock", (await acquire(stubs, session, "lock")).token)
            await renew(stubs, session)
