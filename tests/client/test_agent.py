"""`tenure.Agent`: decorated functions that find their client when they are called."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
from tenure._jobs.worker import Worker
from tenure.testing import Cluster, cluster

from tests.client.double import Double, double, refusal
from tests.support.waiting import eventually, wait_until

JOB: tenure.JobOptions = {"owner": "tests", "runbook_url": "https://runbooks.test/job"}


@pytest.fixture
def pretended() -> Iterator[Cluster]:
    with cluster() as present:
        yield present


@pytest.mark.slow
async def test_app_starts_without_sidecar_and_connects_later(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    agent = tenure.Agent("shop", f"unix:{folder}/double.sock", slots=3)
    runs: list[tenure.Run] = []

    @agent.job("digest", **JOB)
    async def digest(run: tenure.Run) -> None:
        runs.append(run)

    async with agent.lifespan(), agent.lifespan():  # also of an application inside of another
        await eventually(lambda: "the jobs of shop are waiting for a sidecar: no sidecar within 1 s" in caplog.text)
        async with double(folder) as server:
            await eventually(lambda: server.served == [("s1", ("digest",), 3)])
            assert list(server.jobs) == ["digest"]
            await server.until_reported(server.assign("s1"))
            assert [run.job for run in runs] == ["digest"]
            async with agent.lifespan():
                pass
            assert server.served[-1][2] == 3, "the others go on"


async def test_app_shutdown_stops_serving_and_closes_session(server: Double) -> None:
    agent = tenure.Agent("shop", server.address)
    agent.job("digest")(lambda run: None)
    async with agent.lifespan():
        await eventually(lambda: server.served)
    assert server.served[-1][2] == 0
    assert server.closed_sessions == ["s1"]
    async with agent.lifespan():
        await eventually(lambda: server.served[-1] == ("s2", ("digest",), 1))


async def test_rejected_connection_raises_in_work_but_is_retried_in_lifespan(
    server: Double, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = tenure.Agent("shop", server.address)
    agent.job("digest")(lambda run: None)
    attach = server._attach

    async def refused(attach: Any, context: Any) -> Any:
        await server._abort(context, refusal(grpc.StatusCode.NOT_FOUND, "TENANT_UNKNOWN"))

    monkeypatch.setattr(server, "_attach", refused)
    monkeypatch.setattr("tenure._api.agent.RETRY_REJECTED_S", 0.01)
    with pytest.raises(tenure.NotFound):
        await agent.work()
    with pytest.raises(tenure.NotFound):
        await agent.connect()
    async with agent.lifespan():
        await eventually(lambda: "was rejected and retries" in caplog.text)
        monkeypatch.setattr(server, "_attach", attach)
        await eventually(lambda: server.served)


def test_event_loops_get_own_clients_and_threads_share_one(pretended: Cluster) -> None:
    agent = tenure.Agent("shop")
    calls: list[str] = []

    @agent.idempotent(key=lambda order: f"charge/{order}", wait=20)
    async def charge(order: int) -> str:
        calls.append(f"charge {order}")
        return f"receipt {order}"

    @agent.idempotent(key=lambda order: f"mail/{order}")
    def mail(order: int) -> str:
        calls.append(f"mail {order}")
        return f"mailed {order}"

    met = threading.Barrier(2)

    async def shop() -> tuple[str, str]:
        assert await charge(1) == "receipt 1"
        met.wait(20)
        return (await agent.connect()).session_id, (await agent.connect()).session_id

    sessions: list[str] = []
    loops = [threading.Thread(target=lambda: sessions.extend(asyncio.run(shop()))) for _ in range(2)]
    for each in loops:
        each.start()
    assert mail(1) == mail(1) == "mailed 1"
    for each in loops:
        each.join()
    assert len(sessions) == 4 and len(set(sessions)) == 2
    assert sorted(calls) == ["charge 1", "mail 1"]
    with agent.lease("report") as lease:
        assert pretended.leases == {"report": lease.token}
        assert lease.session_id == agent.connect_sync().session_id not in sessions
    wait_until(lambda: set(sessions) <= set(pretended.sidecar.closed_sessions), what="clients end with their loops")


def test_jobs_are_added_after_an_event_loop_has_ended(pretended: Cluster) -> None:
    agent = tenure.Agent("shop")
    asyncio.run(agent.connect())
    agent.job("late")(lambda run: None)

    async def work() -> None:
        working = asyncio.create_task(agent.work())
        await eventually(lambda: pretended.sidecar.served)
        (await agent.connect()).stop_work()
        await working

    asyncio.run(work())
    assert pretended.sidecar.served[0][1] == ("late",)


def test_client_of_closed_event_loop_raises_immediately(pretended: Cluster) -> None:
    async def opened() -> tenure.Client:
        return await tenure.connect()

    client = asyncio.run(opened())
    with pytest.raises(tenure.ClientClosed, match=r"event loop .* has ended"):
        asyncio.run(client.acquire("report"))


async def test_typical_usage_passes_type_checking(pretended: Cluster) -> None:
    """The real check is that mypy accepts this function."""
    agent = tenure.Agent("shop")

    @agent.idempotent(key=str)
    async def count(number: int) -> int:
        return number

    @agent.idempotent(key=lambda name: f"hello {name}")
    def greet(name: str) -> str:
        return f"hello {name}"

    async with tenure.connect() as client:

        @client.idempotent(key=lambda name: f"bye {name}")
        def bye(name: str) -> str:
            return f"bye {name}"

        first: asyncio.Task[int] = asyncio.create_task(count(7))
        second: asyncio.Task[str] = asyncio.create_task(bye("ann"))
        greeting: str = await asyncio.to_thread(greet, "bob")
        assert (await first, await second, greeting) == (7, "bye ann", "hello bob")


async def test_agent_provides_leases_and_guards(pretended: Cluster) -> None:
    agent = tenure.Agent("shop")
    async with agent.lease("report", wait=5) as lease:
        assert pretended.leases == {"report": lease.token}
    with pytest.raises(TypeError, match="async with"), agent.lease("report"):
        pass
    with pytest.raises(tenure.SwitchedOff):
        async with agent.guard("digest"):
            pretended.kill("digest")
            await asyncio.Event().wait()
    pretended.clear()
    async with agent.guard("digest"):
        pass


async def test_context_cannot_be_entered_by_two_tasks(pretended: Cluster) -> None:
    agent = tenure.Agent("shop")
    for context in (agent.lease("report"), agent.guard("digest")):
        async with context:
            with pytest.raises(RuntimeError, match="entered once"):
                await asyncio.create_task(context.__aenter__())
    assert pretended.leases == {}


def test_exiting_callback_does_not_block_other_callbacks(pretended: Cluster) -> None:
    heard = threading.Event()
    with tenure.connect_sync() as client:
        lease = client.acquire("report")
        lease.on_lost(lambda _: sys.exit(1))
        lease.on_lost(lambda _: heard.set())
        pretended.take_lease("report")
        assert heard.wait(20)


async def test_replica_logs_why_its_function_is_not_called(
    pretended: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async with tenure.connect() as client:
        client.on_every_replica("refresh")(lambda due: None)  # a pretend cluster has no events
        await eventually(lambda: "refresh is not called on this replica" in caplog.text)


async def test_jobs_are_validated_at_definition_and_served_by_work(pretended: Cluster) -> None:
    agent = tenure.Agent("shop", tenant="acme")
    with pytest.raises(TypeError, match="run_timeout"):
        agent.job("digest", timeout=5, run_timeout=5, **JOB)
    with pytest.raises(ValueError, match="acme"):
        agent.job("other/digest")
    with pytest.raises(TypeError, match="no option"):
        tenure.Agent("shop", adress="unix:/x")  # type: ignore[call-arg]
    agent.job("early")(lambda run: None)
    working = asyncio.create_task(agent.work())
    await eventually(lambda: pretended.sidecar.served)
    agent.job("late")(lambda run: None)
    await eventually(lambda: pretended.sidecar.served[-1][1] == ("early", "late"))
    (await agent.connect()).stop_work()
    await working


@pytest.mark.process
async def test_agent_works_in_parent_and_child_after_fork(server: Double) -> None:
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.client.program", "fork-agent", server.address, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await program.communicate()
    assert output.decode().split() == ["parent", "1", "child", "1", "child", "2", "parent", "2", "parent", "3"]


@pytest.mark.parametrize("key", [None, "order-7"])
async def test_trigger_waits_for_the_agents_own_definition(
    pretended: Cluster, key: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = threading.Event()
    define, wait = Worker._send_next_definition, Worker.wait_for_announcement

    async def define_late(worker: Worker) -> None:
        await eventually(waits.is_set)
        await define(worker)

    async def note_wait(worker: Worker, timeout: float) -> None:
        waits.set()
        await wait(worker, timeout)

    monkeypatch.setattr(Worker, "_send_next_definition", define_late)
    monkeypatch.setattr(Worker, "wait_for_announcement", note_wait)
    agent = tenure.Agent("shop")
    agent.job("remind", schedule="manual", owner="a", runbook_url="https://wiki.example")(lambda run: "sent")
    async with agent.lifespan():
        assert await agent.wait_for_result(await agent.trigger_job("remind", key=key)) == "sent"
        with pytest.raises(tenure.NotFound):
            await agent.trigger_job("other", key=key)
