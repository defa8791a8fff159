"""Approvals in the test doubles."""

import asyncio
import contextlib
import uuid

import pytest
import tenure
from tenure import testing

refunds = []


@tenure.effect(approval=lambda order, note="": order > 1, one_write=True)
async def refund(order, note=""):
    refunds.append(order)


async def handler(run):
    await refund(1)
    with contextlib.suppress(tenure.ApprovalRejected):
        await asyncio.gather(refund(2), refund(3))


@pytest.mark.parametrize(
    ("given", "expected"),
    [({}, [1, 2, 3]), ({"approve": False}, [1]), ({"approve": lambda _, arguments: arguments["order"] == 3}, [1, 3])],
)
async def test_run_decides_and_lists_requests(given, expected):
    refunds.clear()
    ended = await testing.run(handler, **given)
    assert (ended.state, sorted(refunds)) == ("succeeded", expected)
    assert sorted(arguments["order"] for _, arguments in ended.approval_requests) == [2, 3]


@pytest.mark.gate
async def test_run_reports_endless_requests():
    async def changing(run):
        await refund(2, uuid.uuid4().hex)

    with pytest.raises(AssertionError, match="keeps asking"):
        await testing.run(changing)


@pytest.mark.gate
def test_explore_approves_every_request():
    async def sequential(run):
        for order in (1, 2, 3):
            await refund(order)

    refunds.clear()
    testing.explore(sequential, effects={"refund": refunds}).assert_ok()
