"""The cost and the rare cases of the check of the feature level. tests/upgrade has it with real old releases."""

import asyncio
from unittest.mock import AsyncMock

import pytest
import tenure
from tenure._session.connection.level_check import LEVEL_NEEDED
from tenure.v1 import cluster_pb2

from sidecar.core.kernel.levels import OLDEST_SERVED
from tests.support.waiting import eventually

TOO_OLD = "^the cluster is below feature level 10"


@pytest.fixture
def status(server):
    server._call_get_status = AsyncMock(wraps=server._call_get_status)
    return server._call_get_status


def test_client_needs_the_oldest_served_level():
    assert LEVEL_NEEDED == OLDEST_SERVED


@pytest.mark.parametrize(("session", "reads"), [(True, 0), (False, 1)])
async def test_concurrent_calls_share_at_most_one_check(server, status, session, reads):
    async with tenure.connect(server.address, session=session) as client:
        await asyncio.gather(*(client.occurrences("report") for _ in range(50)))
        await client.occurrences("report")
    assert status.call_count == reads


async def test_waiting_client_opens_only_one_session(server, status):
    server.switches.feature_level = 9
    connecting = asyncio.ensure_future(tenure.connect(server.address, connect_timeout=60))
    await eventually(lambda: status.call_count >= 3)
    assert (len(server.attaches), server.sessions) == (1, {})
    server.switches.feature_level = 10
    async with await connecting as client:
        assert list(server.sessions) == [client.session_id]


async def test_call_without_session_waits_for_the_level(server, status):
    server.switches.feature_level = 1
    async with tenure.connect(server.address, session=False, timeout=60) as client:
        listing = asyncio.create_task(client.occurrences("report"))
        await eventually(lambda: status.call_count >= 2)
        assert not listing.done()
        server.switches.feature_level = 10
        assert await listing == []


@pytest.mark.gate
@pytest.mark.parametrize("session", [True, False])
async def test_absent_sidecar_does_not_hide_the_level(server, folder, session):
    server.switches.feature_level = 9
    addresses = [server.address, *(f"unix:{folder}/absent-{number}" for number in range(20))]
    with pytest.raises(tenure.ConnectError, match=TOO_OLD):
        async with tenure.connect(addresses, session=session, connect_timeout=1, timeout=1) as client:
            await client.occurrences("report")


async def test_unready_node_reports_its_own_reason(server, status):
    status.return_value = cluster_pb2.GetStatusResponse(not_ready_reason="no leader", feature_level={"level": 1})
    async with tenure.connect(server.address, session=False, timeout=0.1) as client:
        with pytest.raises(tenure.Unavailable, match="no leader"):
            await client.occurrences("report")


async def test_unready_node_with_the_level_gets_calls(server, status):
    status.return_value = cluster_pb2.GetStatusResponse(not_ready_reason="draining", feature_level={"level": 10})
    async with tenure.connect(server.address, session=False) as client:
        assert await client.occurrences("report") == []


@pytest.mark.gate
async def test_unanswered_check_leaves_a_write_definite(server, status):
    async def hang(*_):
        await asyncio.Event().wait()

    status.side_effect = hang
    async with tenure.connect(server.address, session=False, timeout=0.1) as client:
        with pytest.raises(tenure.Unavailable, match="did not report its status"):
            await client.delete_job("report")


async def test_agent_logs_a_sidecar_that_appears_later(server, caplog):
    server.switches.feature_level = 9
    await server.stop()
    agent = tenure.Agent("shop", server.address)
    agent.job("report")(print)
    async with agent.lifespan():
        await eventually(lambda: any(each.connection.last_error for each in agent._opened.values()))
        await server.start()
        await eventually(lambda: "waiting for a sidecar: the cluster is below feature level 10" in caplog.text)
