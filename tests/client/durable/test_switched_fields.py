"""A flag or a status that an effect sets in its object is reported if a replay loses it."""

import enum

import pytest
import tenure
import tenure.testing
from tenure.v1 import overview_pb2, overview_pb2_grpc

from tests.support.waiting import eventually

Status = enum.Enum("Status", "OPEN PAID")


class Order:
    def __init__(self, paid):
        self.paid = paid


@pytest.mark.process
@pytest.mark.parametrize(("old", "new"), [(False, True), ("open", "paid"), (Status.OPEN, Status.PAID)])
async def test_only_a_lost_field_is_doubtful(start, style, caplog, old, new):
    class Payable(Order):
        @style.effect(key=lambda self: 7)
        def pay(self):
            self.paid = new

    async def handler(run):
        order = Payable(new if how == "reloaded" and run.attempt > 1 else old)

        async def pay():
            await order.pay()

        await (style.step(pay) if how == "lost in a step" else pay)()
        assert how == "undisturbed" or run.attempt > 1

    async def list_doubtful():
        stub = overview_pb2_grpc.OverviewServiceStub(job.channel)
        overview = await stub.GetOverview(overview_pb2.GetOverviewRequest(), timeout=10)
        shown = [each.job for each in overview.doubtful_successes.latest if each.text == "unrestored state"]
        return [cases[each] for each in shown if each in cases] if job.name in shown else None

    cases = {}
    for how in ("undisturbed", "reloaded", "lost", "lost in a step"):
        async with start(handler, strict=True) as job:
            await job.reaches("SUCCEEDED")
            cases[job.name] = how
            assert "has changed self.paid" in caplog.text and "assign it outside the call" in caplog.text
            if how == "lost in a step":
                await eventually(list_doubtful, 60, "the overview has the last job")
                assert await list_doubtful() == ["lost in a step", "lost"]


def test_explore_names_the_field_and_the_remedy():
    done = []

    class Payable(Order):
        @tenure.effect(key=lambda self: 7)
        def pay(self):
            done.append("charge")
            self.paid = True

    @tenure.effect
    def finish(how):
        done.append(how)

    @tenure.Agent("shop", strict=True).job("order")
    def handler(run):
        order = Payable(False)
        order.pay()
        finish("ship" if order.paid else "cancel")

    with pytest.raises(AssertionError, match=r"has changed self\.paid.*assign it outside the call"):
        tenure.testing.explore(handler, effects={"done": done}).assert_ok()
