"""A run's reservations and costs in `tenure.testing`. test_budgets_sidecar.py uses a real cluster."""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal
from types import SimpleNamespace

import pytest
import tenure
from hypothesis import given, strategies
from tenure import testing
from tenure._api.jobs.options import job_spec
from tenure._jobs.account import Account
from tenure._models.metering.budgets import warn_unreadable
from tenure._models.metering.usage import micros, read_usage
from tenure.v1 import budget_pb2, job_pb2

from tests.client.failing_servers import Http, serving
from tests.client.inspection.library_errors.real_errors import post

PRICE = tenure.Price(input=2, output=10, cache_read=0.5, cache_write=3)
CACHED = {"cached_tokens": 60}


@pytest.mark.parametrize(
    ("usage", "cost"),
    [
        ({"prompt_tokens": 100, "completion_tokens": 10, "prompt_tokens_details": None}, (300, 110)),
        ({"prompt_tokens": 100, "completion_tokens": 10, "prompt_tokens_details": CACHED}, (210, 110)),
        ({"input_tokens": 100, "output_tokens": 10, "input_tokens_details": CACHED}, (210, 110)),
        ({"input_tokens": 40, "cache_read_input_tokens": 60, "cache_creation_input_tokens": 5}, (125, 105)),
        ({"prompt_tokens": 7, "total_tokens": 7}, (14, 7)),
    ],
)
def test_usage_is_read_in_every_shape(usage, cost):
    for shape in (usage, {"usage": usage}, SimpleNamespace(usage=SimpleNamespace(**usage))):
        assert read_usage(shape, PRICE) == cost


@given(strategies.integers(0, 10**13))
def test_dollar_amounts_convert_exactly_to_micros(amount):
    assert micros(amount / 1e6) == micros(Decimal(amount) / 10**6) == amount
    assert micros((amount + 0.1) / 1e6) == amount + 1


async def test_invalid_spend_arguments_are_explained():
    async def handler(run):
        for wrong in ({}, {"usd": -1}, {"usd": math.nan}, {"usd": "5"}, {"tokens": 1.5}, {"tokens": 10**16}):
            for call in (run.reserve, run.spend):
                with pytest.raises(tenure.InvalidArgument, match=r"usd|tokens"):
                    call(**wrong)
        with pytest.raises(TypeError, match="async with"), run.reserve(usd=1):
            pass
        async with run.reserve(usd=1) as call:
            call.settle(usd=0.5)
            with pytest.raises(RuntimeError, match="once"):
                call.settle(usd=0.5)

    ended = await testing.run(handler)
    assert (ended.state, ended.spent.usd) == ("succeeded", 0.5)


@pytest.mark.parametrize("usage", [{"usage": None}, "text", {"prompt_tokens": "many"}, {"input_tokens": -1}, None])
async def test_an_unreadable_usage_is_logged_and_the_reservation_counts(usage, caplog):
    async def handler(run):
        async with run.reserve(usd=1, tokens=10) as call:
            call.settle(usage)
        run.spend(usage)

    warn_unreadable.cache_clear()
    ended = await testing.run(handler)
    assert (ended.state, ended.spent) == ("succeeded", (1_000_000, 10))
    assert caplog.text.count("cannot read the cost") == 1


async def test_spending_within_allowance_sends_no_request():
    async def handler(run):
        for _ in range(100):
            async with run.reserve(tokens=1_000, price=PRICE) as call:
                call.settle({"prompt_tokens": 10, "completion_tokens": 1})
            run.spend(tokens=1)

    with testing.cluster() as cluster:
        ended = await testing.run(handler, budget_usd=0.013)
        assert not cluster.sidecar.operations("extend_share")
    assert (ended.state, ended.spent) == ("succeeded", (3_000, 1_200))


@pytest.mark.parametrize(("status", "usd"), [(429, 0), (400, 0), (503, 0), (408, 1), (500, 1), (None, 1)])
async def test_failed_call_costs_full_reservation_unless_rejected(status, usd):
    async def handler(run):
        async with run.reserve(usd=1):
            if status is None:
                raise TimeoutError
            await asyncio.to_thread(post, server.url)

    with serving(Http, str(status)) as server:
        assert (await testing.run(handler, budget_usd=5)).spent.usd == usd


def test_threads_together_stay_within_allowance():
    def handler(run):
        def call(_):
            with suppress(tenure.OverBudget), run.reserve(tokens=7, wait=0):
                return 7
            return 0

        with ThreadPoolExecutor(8) as threads:
            return sum(threads.map(call, range(150)))

    ended = testing.run(handler, budget_tokens=1_000)
    assert ended.json() == ended.spent.tokens == 994


async def test_cost_needed_for_next_attempt_excludes_completed_steps():
    async def spend(run, usd):
        run.spend(usd=usd)

    async def handler(run):
        run.spend(usd=0.5)
        await tenure.step(spend, name="draft")(run, 2)
        await tenure.effect(spend, name="review")(run, 1.5)
        async with run.reserve(usd=2):
            raise AssertionError("it does not fit")

    with testing.cluster() as cluster:
        await testing.run(handler, budget_usd=5)
        assert cluster.sidecar.reports[0][1].needed.usd_micros == 2_500_000


def need_of(handler, budget_usd):
    with testing.cluster() as cluster:
        assert testing.run(handler, budget_usd=budget_usd).state == "not_now"
        return cluster.sidecar.reports[0][1].needed.usd_micros / 1_000_000


@pytest.mark.parametrize("error", [ConnectionResetError(), TimeoutError(), asyncio.CancelledError(), ValueError()])
@pytest.mark.parametrize("in_step", [False, True])
def test_failed_calls_are_not_a_need(error, in_step):
    def ask(run):
        run.spend(usd=0.5)
        while True:
            with suppress(type(error)), run.reserve(usd=2):
                raise error

    assert need_of(lambda run: tenure.step(ask)(run) if in_step else ask(run), 5) == 2.5


def test_failed_call_in_a_finished_step_does_not_hide_another_need():
    @tenure.step
    def ask(run):
        with run.reserve(usd=2) as reservation:
            reservation.doubt()

    def handler(run):
        run.spend(usd=1)
        ask(run)
        with run.reserve(usd=3):
            raise AssertionError("it does not fit")

    assert need_of(handler, 5) == 4


def test_answered_calls_without_usage_are_a_need():
    def handler(run):
        while True:
            with run.reserve(usd=2):
                pass

    assert need_of(handler, 5) == 6


@pytest.mark.parametrize(("questions", "need"), [("aaa", 2), ("abc", 6), ("aab", 4)])
def test_only_the_last_try_of_a_failed_step_is_a_need(questions, need):
    def handler(run):
        @tenure.step
        def ask(_question):
            with run.reserve(usd=2) as reservation:
                reservation.settle(usd=2)
            raise ValueError("a useless answer")

        for question in questions:
            with suppress(ValueError):
                ask(question)

    assert need_of(handler, 5) == need


async def test_exhausted_budget_defers_run_and_reports_needed_cost():
    async def handler(run):
        run.spend(usd=3)
        await run.checkpoint("half")
        run.spend(usd=1)
        async with run.reserve(usd=2):
            raise AssertionError("it does not fit")

    with testing.cluster() as cluster:
        ended = await testing.run(handler, budget_usd=5)
        assert cluster.sidecar.reports[0][1].needed.usd_micros == 3_000_000
    assert (ended.state, ended.retry_after, ended.spent.usd, ended.exception.budget) == ("not_now", 0, 4, "test")


def test_unpriced_tokens_exhaust_a_usd_budget():
    assert testing.run(lambda run: run.spend(tokens=9), budget_usd=2).spent == (2_000_000, 9)


@pytest.mark.parametrize(("delay", "state"), [(90, "not_now"), (0, "retrying")])
def test_limit_reached_error_defers_run_only_if_waiting_helps(delay, state):
    def handler(run):
        with run.reserve(usd=1):
            raise tenure.LimitReached("no room", reason="LIMIT_REACHED", retry_delay=delay)

    ended = testing.run(handler)
    assert (ended.state, ended.spent.usd) == (state, 0)


def test_budget_and_approval_options_are_converted():
    spec = job_spec({"budget": "lab", "approval": {"required": "after_change", "within": "1h", "otherwise": "approve"}})
    assert spec.budget == "lab" and spec.approval == job_pb2.ApprovalPolicy(
        required="APPROVAL_REQUIRED_AFTER_CHANGE", within_ms=3_600_000, otherwise="DECISION_APPROVE"
    )
    assert job_spec({"approval": {}}).HasField("approval")
    with pytest.raises(TypeError, match="within"):
        job_spec({"approval": {"deadline": 5}})


async def test_allowance_extensions_are_serial_and_report_totals(connection):
    asked = []

    async def grant(kind, request, **_):
        asked.append((request().spent.tokens, request().wanted.tokens))
        await asyncio.sleep(0)
        return budget_pb2.ExtendShareResponse(share={"tokens": request().wanted.tokens})

    connection.call = grant
    account = Account(connection, connection.session, job_pb2.Run(share={"tokens": 10}))
    account.charge(None, 10)
    await asyncio.gather(*(account.take_more(None, tokens, 0) for tokens in (5, 5, 20)))
    assert asked == [(10, 30), (10, 80)]


async def test_a_late_reply_does_not_restore_a_withdrawn_allowance(connection):
    asked = []

    async def reply_after_a_change(kind, request, **_):
        asked.append((request().share_version, request().in_use.tokens))
        if len(asked) > 1:
            return budget_pb2.ExtendShareResponse(share={"tokens": 0, "version": 1}, refused_by="lab")
        account.apply_share(job_pb2.Share(tokens=0, version=1))
        return budget_pb2.ExtendShareResponse(share={"tokens": 1_000})

    connection.call = reply_after_a_change
    account = Account(connection, connection.session, job_pb2.Run(share={"tokens": 10}))
    assert account.take(None, 7)
    with pytest.raises(tenure.OverBudget):
        await connection.io_thread.run_async(lambda: account.take_more(None, 500, 0))  # beside the reporting task
    assert asked[:2] == [(0, 0), (1, 7)]
    assert not account.take(None, 1)
    account.close(job_pb2.CompleteRunRequest())


async def test_unreported_cost_unit_keeps_estimate_after_allowance_changes(connection):
    account = Account(connection, connection.session, job_pb2.Run())
    report = job_pb2.CompleteRunRequest()
    account.charge(None, 10)
    account.apply_share(job_pb2.Share(usd_micros=0, version=1, reserved={"usd_micros": 30}))
    account.close(report)
    assert report.spent == job_pb2.Cost(usd_micros=30, tokens=10)
