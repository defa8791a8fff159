"""Calls about one budget use the session's stream, and continue as unary calls if it fails them."""

import asyncio
from unittest.mock import AsyncMock

import grpc
import pytest
import tenure
from tenure.testing.pretend import refusal

from tests.client.timed import connected
from tests.support.waiting import eventually


@pytest.fixture
def unary_writes(server):
    server._call_set_budget = AsyncMock(wraps=server._call_set_budget)
    return server._call_set_budget


async def test_budget_calls_use_the_stream(server, unary_writes):
    async with connected(server) as client:
        await asyncio.gather(*(client.set_budget(f"b{number}", tokens="5/day") for number in range(200)))
        assert (await client.get_budget("b199")).cap.tokens == 5
        await client.delete_budget("b199")
    assert len(server.operations("list_budgets")) == len(server.operations("set_budget")) == 201
    assert not unary_writes.called


async def test_full_stream_does_not_block_a_budget(server, unary_writes):
    async with connected(server) as holder, connected(server, in_flight_max=1) as client, holder.lease("held"):
        waiting = asyncio.create_task(client.acquire("held", wait=600))
        await eventually(lambda: len(server.operations("acquire_lease")) == 2)
        await client.set_budget("b", tokens="5/day")
        waiting.cancel()
        await asyncio.wait({waiting})
    assert unary_writes.call_count == 1


async def test_read_survives_its_session(server):
    async with connected(server) as client:
        await client.set_budget("b", tokens="5/day")
        server.drop_answers = True
        reading = asyncio.create_task(client.get_budget("b"))
        await eventually(lambda: len(server.operations("list_budgets")) == 2)
        server.expire(client.session_id)
        assert (await reading).cap.tokens == 5


async def lose_session_during_write(server, client):
    """Return the call and its request on the stream, which the server has applied but not answered."""

    def drop_answer(operation):
        server.drop_answers = operation.HasField("set_budget")

    server.refuse = drop_answer
    writing = asyncio.create_task(client.set_budget("b", tokens="5/day", timeout=600))
    await eventually(lambda: server.operations("set_budget"))
    server.expire(client.session_id)
    return writing, server.operations("set_budget")[0].set_budget


async def test_unanswered_write_is_repeated_with_its_request_id(server, unary_writes):
    async with connected(server) as client:
        writing, streamed = await lose_session_during_write(server, client)
        await writing
    assert streamed.request_id and [call.args[0] for call in unary_writes.call_args_list] == [streamed]


async def test_unanswered_write_stays_unknown_when_its_repeat_is_rejected(server):
    async def reject(request, context):
        error = refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        error.detail.retry_delay_ms = 601_000
        await server._abort(context, error)

    server._call_set_budget = reject
    async with connected(server) as client:
        writing, _ = await lose_session_during_write(server, client)
        with pytest.raises(tenure.Indefinite):
            await writing
