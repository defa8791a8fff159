"""The client's work for a run that makes no calls."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from tenure._durable import state
from tenure._durable.replay import Replay

from tests.client.timed import connected, settle, working

RUNS = 20


async def test_a_run_without_calls_sends_one_request_and_needs_no_journal(
    server: Any, clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_replay = Mock(wraps=Replay)
    monkeypatch.setattr(state, "Replay", create_replay)
    async with connected(server, clock) as client:
        client.job("digest")(lambda run: None)
        async with working(client, server, slots=RUNS):
            await settle(client)
            call = Mock(wraps=client._connection.call)
            monkeypatch.setattr(client._connection, "call", call)
            for run in [server.assign(client.session_id) for _ in range(RUNS)]:
                await server.until_reported(run)
            requests = [each.args[0].field for each in call.call_args_list]
    # The worker may still have been checking that its job exists.
    assert [each for each in requests if each != "get_job"] == ["complete_run"] * RUNS
    assert not create_replay.called
