"""Workflows and activities with Temporal's development server (``make test-databases``)."""

import asyncio
import os
import secrets
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest
import pytest_asyncio
import tenure
from temporalio import activity, workflow
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError, CancelledError
from temporalio.testing import ActivityEnvironment
from temporalio.worker import UnsandboxedWorkflowRunner, Worker
from tenure import temporal, testing

from tests.databases.agents import JOB
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUEUE = {"task_queue": "tests"}
begun = set()
payments = []


@dataclass
class Result:
    execution: str


@workflow.defn
class Report:
    go = False

    @workflow.run
    async def run(self, how: str) -> Result:
        begun.add(workflow.info().workflow_id)
        if how == "fail":
            raise ApplicationError(f"no data in {workflow.info().run_id}")
        if how == "index":
            retry = RetryPolicy(initial_interval=timedelta(milliseconds=1))
            await workflow.execute_activity(
                "index", task_queue="index", start_to_close_timeout=timedelta(minutes=5), retry_policy=retry
            )
        await workflow.wait_condition(lambda: self.go or how != "wait")
        return Result(workflow.info().run_id)

    @workflow.signal
    def go_on(self) -> None:
        self.go = True


@workflow.defn
class Order:
    """Pays, and then fails. The second run of a chain has a new memo, and other activity ids."""

    @workflow.run
    async def run(self, continued: bool) -> None:
        for _ in range(workflow.info().attempt):
            await workflow.execute_local_activity(pay, start_to_close_timeout=timedelta(minutes=5))
        if not continued:
            workflow.continue_as_new(True, memo={"page": 2})
        raise ApplicationError(f"no stock in {workflow.info().run_id}")


@activity.defn
async def pay() -> None:
    payments.append((activity.info().workflow_id, temporal.workflow_key("pay: 1"), temporal.activity_key()))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def client(temporal_address):
    client = await Client.connect(temporal_address)
    async with Worker(
        client,
        workflows=[Report, Order],
        activities=[pay],
        workflow_runner=UnsandboxedWorkflowRunner(),
        debug_mode=True,
        **QUEUE,
    ):
        yield client


@pytest.fixture
def job():
    return f"job-{secrets.token_hex(4)}"


async def test_a_later_attempt_gets_the_result_of_the_same_workflow(client, job):
    results = []

    async def handler(run):
        results.append(await temporal.execute(client, run, Report.run, "end", **QUEUE))
        results.append(await temporal.execute(client, run, "Report", "end", key="b", result_type=Result, **QUEUE))
        raise tenure.Retry

    await testing.run(handler, attempts=2, job=job)
    assert results[:2] == results[2:] and results[0].execution != results[1].execution


@pytest.mark.parametrize(("second", "state"), [("end", "succeeded"), ("other", "failed")])
async def test_default_key_is_for_one_workflow(client, job, second, state):
    async def handler(run):
        await temporal.start(client, run, Report.run, "end", **QUEUE)
        await temporal.execute(client, run, Report.run, second, **QUEUE)

    assert (await testing.run(handler, attempts=2, job=job)).state == state


async def test_failed_workflow_fails_run_without_retry(client, job):
    async def handler(run):
        with pytest.raises(tenure.Permanent) as first:
            await temporal.execute(client, run, Report.run, "fail", **QUEUE)
        said.append(str(first.value))
        await temporal.execute(client, run, Report.run, "fail", **QUEUE)

    said = []
    ended = await testing.run(handler, attempts=3, job=job)
    assert (ended.state, ended.attempts, [str(ended.exception)]) == ("failed", 1, said)
    assert "did not succeed: no data" in ended.error


@asynccontextmanager
async def serving(address, job, handler, **options):
    """Yield an agent that serves the job, and a function that waits until no occurrence is unfinished."""
    async with tenure.connect(address, timeout=60) as agent:

        async def all_ended():
            return {each.state for each in await agent.occurrences(job)} <= {"failed", "succeeded"}

        agent.job(job)(handler)
        await agent.apply_job(job, **JOB | options)
        working = asyncio.create_task(agent.work(finish_timeout=0))
        try:
            yield agent, lambda: eventually(all_ended, 60)
        finally:
            agent.stop_work()
            await working


async def test_each_backfill_and_retry_starts_one_workflow(client, address, job):
    errors = {}
    environment = os.environ | {"TENURE_ADDRESS": address}
    backfill = [sys.executable, "-m", "sidecar", "job", "backfill", job, "2024-02-28", "2024-03-01", "--reason=test"]

    async def handler(run):
        seen = errors.setdefault((run.sequence, run.manual_retries), [])
        if not seen:
            seen.append("not started")
            raise tenure.NotNow(after=0.001) if run.manual_retries == 1 else tenure.Retry(after=0.001)
        try:
            twice = RetryPolicy(initial_interval=timedelta(milliseconds=1), maximum_attempts=2)
            await temporal.execute(client, run, Order.run, False, retry_policy=twice, **QUEUE)
        except tenure.Permanent as error:
            seen.append(str(error))
            if len(seen) == 2:
                raise tenure.Retry(after=0.001) from error
            raise

    async with serving(address, job, handler, schedule="0 0 29 2 *") as (agent, ended):
        for _ in range(2):
            await asyncio.to_thread(subprocess.run, backfill, env=environment, check=True, timeout=60)
            await ended()
        for _ in range(2):
            await agent.retry_job(min(await agent.occurrences(job), key=lambda each: each.sequence))
            await ended()
    assert [retries for _, retries in errors] == [0, 0, 1, 2]
    assert [(len(seen), len(set(seen))) for seen in errors.values()] == [(3, 2)] * 4
    assert len({seen[-1] for seen in errors.values()}) == 4
    ids, workflow_keys, activity_keys = zip(*(each for each in payments if job in each[0]), strict=True)
    assert set(workflow_keys) == {f"{ids[0]}:pay%3A%201"} and len(set(activity_keys)) == 4 * 4


@pytest.mark.parametrize("state", ["running", "succeeded", "failed", "terminated", "cancelled", "timed out"])
async def test_manual_retry_replaces_only_unsuccessful_workflow(client, address, job, state):
    executions = []
    results = []

    async def handler(run):
        if run.manual_retries:
            handle = await temporal.start(client, run, Report.run, "end", **QUEUE)
            if state == "running":
                await handle.signal(Report.go_on)
            results.append((await handle.result()).execution)
            return
        how = {"succeeded": "end", "failed": "fail"}.get(state, "wait")
        limit = timedelta(milliseconds=1) if state == "timed out" else None
        handle = await temporal.start(client, run, Report.run, how, execution_timeout=limit, **QUEUE)
        executions.append(handle.result_run_id)
        if state in ("terminated", "cancelled"):
            await (handle.terminate() if state == "terminated" else handle.cancel())
        if state != "running":
            with suppress(WorkflowFailureError):
                await handle.result()
        raise tenure.Permanent("stop")

    async with serving(address, job, handler, attempts_max=1) as (agent, ended):
        await agent.trigger_job(job)
        await ended()
        await agent.retry_job(job)
        await ended()
    assert len(executions) == len(results) == 1
    assert (results == executions) == (state in ("running", "succeeded"))


async def test_workflow_key_rejects_empty_name_or_missing_workflow():
    environment = ActivityEnvironment()
    with pytest.raises(tenure.InvalidArgument, match="needs a name"):
        environment.run(temporal.workflow_key, "")
    environment.info = replace(environment.info, workflow_id=None)
    with pytest.raises(tenure.InvalidArgument, match="not started by a workflow"):
        environment.run(temporal.workflow_key, "pay")


async def test_custom_workflow_id_is_rejected(client):
    async def handler(run):
        await temporal.start(client, run, Report.run, "end", id="mine", **QUEUE)

    assert "Tenure sets id" in (await testing.run(handler)).error


@pytest.mark.parametrize("killed", [True, False])
async def test_kill_cancels_workflow_but_agent_stop_does_not(client, address, job, killed):
    runs = []
    async with tenure.connect(address, timeout=60) as agent:

        @agent.job(job)
        async def handler(run):
            runs.append(run)
            await temporal.execute(client, run, Report.run, "wait", **QUEUE)

        async def cancelled():
            return (await agent.occurrences(job))[0].state == "cancelled"

        await agent.apply_job(job, **JOB)
        await agent.trigger_job(job)
        working = asyncio.create_task(agent.work(finish_timeout=0))
        await eventually(lambda: runs and runs[0].idempotency_key in begun, 60)
        if killed:
            await agent.set_switch("kill", "test", job=job)
            await eventually(cancelled, 60)
        agent.stop_work()
        await working
    handle = client.get_workflow_handle(runs[0].idempotency_key)
    assert await (await handle.describe()).memo() == {"tenure_job": f"default/{job}"}
    if killed:
        with pytest.raises(WorkflowFailureError) as raised:
            await asyncio.wait_for(handle.result(), 60)
        assert isinstance(raised.value.cause, CancelledError)
    else:
        await handle.signal(Report.go_on)
        assert await handle.result()


async def test_activities_hold_the_lease_in_turn_and_keep_their_key(client, address, job):
    tokens = []
    keys = []

    @activity.defn
    async def index() -> None:
        async with tenure.connect(address, timeout=60) as agent, temporal.lease(agent, job) as lease:
            tokens.append(lease.token)
            (holder,) = (await agent.get_lease(job)).holders
            tokens.append(holder.token)
            keys.append(temporal.activity_key())
            if holder.metadata == f"index of {activity.info().workflow_id}, attempt 1":
                raise ApplicationError("again")

    async with Worker(client, task_queue="index", activities=[index]):
        await asyncio.gather(*(client.execute_workflow(Report.run, "index", id=job + n, **QUEUE) for n in "abc"))
    assert tokens == sorted(tokens) and (len({*tokens}), len({*keys})) == (6, 3)


async def test_waiting_activity_heartbeats_and_leaves_queue_on_cancel(address, job):
    environment = ActivityEnvironment()
    beats = []
    environment.info = replace(environment.info, heartbeat_timeout=timedelta(seconds=0.03), heartbeat_details=[7])
    environment.on_heartbeat = beats.append
    async with tenure.connect(address) as holder, tenure.connect(address) as waiter, holder.lease(job):

        async def index():
            async with temporal.lease(waiter, job):
                pytest.fail("the lease is held")

        async def waiters(count):
            return (await holder.get_lease(job)).waiter_count == count

        waiting = asyncio.create_task(environment.run(index))
        await eventually(lambda: beats[:2] == [7, 7] and waiters(1), 60)
        environment.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        await eventually(lambda: waiters(0), 60)
