"""The calls that a relay holds back while its voter has not answered the earlier ones."""

from __future__ import annotations

import contextlib

import pytest

from sidecar.relay.pacing import FORWARDED_MAX, PACED, Pacing
from sidecar.services.calls.rejection import ApiError
from tests.services.asked import Noting, api_with

TRIGGER = "/tenure.v1.JobService/TriggerJobOnce"


async def test_flood_of_one_method_waits_and_is_rejected_definitely():
    pacing = Pacing()
    async with contextlib.AsyncExitStack() as forwarded:
        for method in [TRIGGER] * FORWARDED_MAX + ["/tenure.v1.JobService/ListJobs"]:
            await forwarded.enter_async_context(pacing.take_turn(method, 0.002))
        for _ in range(2 * FORWARDED_MAX):
            await forwarded.enter_async_context(pacing.take_turn("/tenure.v1.SwitchService/SetSwitch", 0.002))
        with pytest.raises(ApiError) as caught:
            await forwarded.enter_async_context(pacing.take_turn(TRIGGER, 0.002))
        assert (caught.value.reason, caught.value.row.definite, caught.value.retry_delay_ms) == (
            "OVERLOADED",
            True,
            100,
        )
    async with pacing.take_turn(TRIGGER, 0.002):
        pass


def test_paced_calls_exist_and_neither_wait_nor_end_work():
    operations = api_with(Noting()).operations
    for name in PACED:
        assert not operations[name].ends_work and "wait_ms" not in operations[name].method.input_type.fields_by_name
