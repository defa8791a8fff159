"""Reporting the outcome of a run."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest
import tenure
from tenure._jobs.reports import Reports

from tests.client.session_helpers import run_of


@pytest.mark.parametrize(
    ("raised", "flags"),
    [
        ([tenure.TooLarge("state")], set()),
        ([tenure.UnsupportedType("state")], set()),
        ([tenure.RunEnded("over")], {"retryable", "worker_stopped"}),
        ([tenure.Unavailable("away")], {"retryable", "worker_stopped"}),
        ([tenure.Unavailable("away"), KeyError()], {"retryable"}),
        ([tenure.NotNow()], {"retryable", "not_now"}),
        ([tenure.NotNow(), KeyError()], {"retryable"}),
    ],
)
async def test_report_flags_match_the_handler_exception(connection, raised, flags):
    connection.call = AsyncMock()
    body = asyncio.Future()
    body.set_exception(ExceptionGroup("tasks", raised))
    await Reports(connection).report_outcome(run_of(connection), body)
    report = connection.call.call_args.args[1]()
    assert {flag for flag in ("retryable", "worker_stopped", "not_now") if getattr(report, flag)} == flags


@pytest.mark.parametrize("cause", ["timeout", "stopped", "client_closed", "session_in_danger", "switch_state_unknown"])
async def test_cancelled_run_uses_an_attempt_only_if_it_timed_out(connection, cause):
    connection.call = AsyncMock()
    body = asyncio.Future()
    run = run_of(connection)
    run.stop = body.cancel
    run.cancel(cause)
    await Reports(connection).report_outcome(run, body)
    assert connection.call.call_args.args[1]().worker_stopped == (cause != "timeout")


async def test_outcome_report_is_retried_after_call_timeout(connection):
    connection.call = AsyncMock(side_effect=[tenure.Unavailable("away"), tenure.OperationTimeout("silent"), None])
    await Reports(connection).report_failure(run_of(connection), "failed")
    assert connection.call.call_count == 3


@pytest.mark.parametrize("kind", [ValueError, tenure.Permanent, tenure.Retry, tenure.NotNow])
@pytest.mark.parametrize("padding", [0, 3_770, 9_000])
async def test_report_masks_credentials(connection, kind, padding):
    connection.call = AsyncMock()
    body = asyncio.Future()
    body.set_exception(kind(f"{'x' * padding} https://ann:hunter2@api.example/v1?api_key=hunter2 {'y' * padding}"))
    await Reports(connection).report_outcome(run_of(connection), body)
    assert "hunt" not in connection.call.call_args.args[1]().error
