"""When a run's account reports its cost, and what it does if a report fails."""

from __future__ import annotations

import asyncio
import time

import pytest
import tenure
from tenure import testing
from tenure._jobs import account as accounts
from tenure._jobs.account import Account
from tenure.v1 import budget_pb2, job_pb2

from tests.support.waiting import eventually


class Cluster:
    """A stand-in for an account's connection. It records each report, and gives the queued ``answers`` first."""

    closed = False

    def __init__(self, share=None):
        self.reports = []
        self.answers = []
        self.tasks = []
        self.share = share
        self.io_thread = self.options = self
        self.timeout = 1
        self.clock = time.monotonic
        self.account = Account(self, self, job_pb2.Run(share=share))

    def post(self, function):
        function()

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work))

    async def call(self, kind, request, **_):
        self.reports.append(budget_pb2.ExtendShareRequest.FromString(request().SerializeToString()))
        answer = self.answers.pop(0) if self.answers else budget_pb2.ExtendShareResponse(share=self.share)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def totals(self):
        """Wait until the account is idle. Return the tokens of each report: spent, and in doubt."""
        await asyncio.wait_for(asyncio.gather(*self.tasks), 30)
        return [(each.spent.tokens, each.in_doubt.tokens) for each in self.reports]


@pytest.fixture(autouse=True)
def short_interval(monkeypatch):
    monkeypatch.setattr(accounts, "REPORT_INTERVAL_S", 0.001)


@pytest.mark.parametrize("share", [None, {"tokens": 1_000}])
async def test_costs_are_batched_and_idle_run_sends_no_report(share):
    cluster = Cluster(share)
    for _ in range(100):
        cluster.account.charge(None, 1)
    assert await cluster.totals() == [(100, 0)]
    cluster.account.charge(0, 0)
    assert await cluster.totals() == [(100, 0)]
    cluster.account.take(None, 20)
    cluster.account.charge(None, 5, in_doubt=True)
    assert await cluster.totals() == [(100, 0), (105, 5)]
    assert (cluster.reports[1].needed.tokens, cluster.reports[1].HasField("wanted")) == (125, False)


async def test_short_run_sends_only_final_cost():
    cluster = Cluster({"tokens": 50, "usd_micros": 7})
    final = job_pb2.CompleteRunRequest()
    cluster.account.charge(None, 10)
    cluster.account.charge(None, 3, in_doubt=True)
    cluster.account.take(None, 20)
    cluster.account.close(final)
    assert await cluster.totals() == []
    # The open reservation is in doubt, and so is the allowance of the unit that was never reported.
    assert [each.code for each in final.in_doubt.causes] == ["unsettled", "unreported"]
    final.in_doubt.ClearField("causes")
    assert (final.spent, final.in_doubt) == tuple(job_pb2.Cost(usd_micros=7, tokens=each) for each in (33, 23))


async def test_overspend_is_reported_and_exhausted_budget_stops_run(monkeypatch):
    monkeypatch.setattr(accounts, "REPORT_INTERVAL_S", 3_600)
    cluster = Cluster({"tokens": 10})
    cluster.answers.append(budget_pb2.ExtendShareResponse(share={"tokens": 12}, refused_by="lab"))
    cluster.account.spend(None, 6)
    await asyncio.sleep(0)  # lets the task start its delay
    cluster.account.spend(None, 6)
    await eventually(lambda: cluster.reports)
    with pytest.raises(tenure.OverBudget) as raised:
        cluster.account.spend(None, 1)
    await asyncio.sleep(0)
    cluster.tasks[0].cancel()
    assert (raised.value.budget, len(cluster.reports)) == ("lab", 1)


async def test_reservations_of_other_runs_do_not_stop_a_run():
    cluster = Cluster({"tokens": 10})
    cluster.answers.append(budget_pb2.ExtendShareResponse(share={"tokens": 12}, refused_by="lab", held_by_others=True))
    cluster.account.spend(None, 12)
    assert await cluster.totals() == [(12, 0)]
    cluster.account.spend(None, 0)


@pytest.mark.parametrize(("tokens", "warnings"), [(10, 0), (11, 1)])
async def test_a_report_is_repeated_through_an_outage(caplog, tokens, warnings):
    cluster = Cluster({"tokens": 10})
    cluster.share = {"tokens": 20}
    cluster.answers += [tenure.Unavailable("no leader"), tenure.OperationTimeout("no answer")]
    cluster.account.charge(None, tokens)
    assert await cluster.totals() == [(tokens, 0)] * 3
    assert caplog.text.count("has spent more than its allowance") == warnings


@pytest.mark.parametrize("error", [tenure.RunEnded("lost"), tenure.InvalidArgument("unknown", reason="FIELD_REQUIRED")])
async def test_a_rejected_report_is_not_repeated_every_second(error):
    cluster = Cluster()
    cluster.answers.append(error)
    cluster.account.charge(None, 1)
    await eventually(lambda: cluster.reports)
    cluster.account.charge(None, 1)
    other = Cluster()  # shows that an interval has passed
    other.account.charge(None, 1)
    await other.totals()
    cluster.tasks[0].cancel()
    assert (len(cluster.reports), len(cluster.tasks)) == (1, 1)


async def test_the_fake_cluster_accepts_a_report_within_the_allowance():
    async def handler(run):
        for count in (1, 2):
            run.spend(usd=1)
            await eventually(lambda count=count: len(cluster.sidecar.operations("extend_share")) == count)
        run.spend(usd=1)

    with testing.cluster() as cluster:
        ended = await testing.run(handler, budget_usd=5)
    assert (ended.state, ended.spent.usd) == ("succeeded", 3)


async def test_token_only_spending_requests_no_usd_allowance():
    cluster = Cluster({"usd_micros": 0, "tokens": 0})
    cluster.share = {"usd_micros": 0}
    cluster.account.spend(0, 300)
    assert await cluster.totals() == [(300, 0)]
    assert cluster.reports[0].needed == job_pb2.Cost(tokens=301)


async def test_spending_resumes_after_blocking_reservation_is_settled():
    cluster = Cluster({"tokens": 100})
    cluster.answers.append(budget_pb2.ExtendShareResponse(share={"tokens": 110}, refused_by="lab"))
    cluster.account.take(None, 80)
    cluster.account.spend(None, 30)
    await cluster.totals()
    with pytest.raises(tenure.OverBudget):
        cluster.account.spend(None, 0)
    cluster.account.charge(None, 10, 0, 80)
    cluster.account.spend(None, 1)
    assert (await cluster.totals())[-1] == (41, 0)
