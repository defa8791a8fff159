"""Workers against real sidecars, including killed and stopped processes."""

from __future__ import annotations

import asyncio
import signal
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import tenure
from tenure._api.run import state_of
from tenure.v1 import job_pb2, job_pb2_grpc

from tests.client.program import EACH_SECOND
from tests.client.sidecar_helpers import MANUAL, options, program, until_ended, until_served, working
from tests.support.sidecars import Process, all_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def line(process: asyncio.subprocess.Process) -> str:
    assert process.stdout is not None
    async with asyncio.timeout(30):
        return (await process.stdout.readline()).decode().strip()


@pytest.mark.quick
async def test_three_clients_at_three_sidecars_run_each_due_time_once(nodes: list[Process]) -> None:
    runs: list[tuple[int, str]] = []
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(tenure.connect(f"unix:{node.socket}")) for node in nodes]
        assert [client.node_id for client in clients] == ["n1", "n2", "n3"]
        for client in clients:

            @client.job("tick", **EACH_SECOND)
            async def handler(run: tenure.Run, node: str = client.node_id) -> str:
                assert run.valid
                runs.append((run.due_wall_ms, node))
                return node

            await stack.enter_async_context(working(client))
        await eventually(lambda: len(runs) >= 6, timeout_s=30.0)
        job = await clients[0].get_job("tick")
        assert (job.revision, job.owner) == (1, "tests")
        occurrences = await clients[2].occurrences("tick")
    dues = sorted(due for due, _ in runs)
    assert dues == list(range(dues[0], dues[-1] + 1, 1_000))
    assert len({node for _, node in runs}) == 3  # whoever has had the fewest is given the next
    assert {each.state for each in occurrences} <= {"succeeded", "running", "pending"}


async def test_forked_workers_share_one_schedule(sidecar: Process, folder: Path) -> None:
    file = folder / "runs"
    async with AsyncExitStack() as stack:
        pods = [
            await stack.enter_async_context(program("serve-forked", sidecar.address, "tick", str(file), "4"))
            for _ in range(3)
        ]
        client = await stack.enter_async_context(tenure.connect(sidecar.address))

        async def defined() -> bool:
            try:
                return (await client.get_job("tick")).workers == 12
            except tenure.NotFound:
                return False

        await eventually(defined, timeout_s=60.0, what="twelve workers")
        served_from_ms = round(datetime.now(UTC).timestamp() * 1000)

        def dues() -> list[int]:
            found = [int(line) for line in file.read_text().split()] if file.exists() else []
            return sorted(due for due in found if due > served_from_ms)

        await eventually(lambda: len(dues()) >= 20, timeout_s=60.0, what="twenty due times")
        assert (await client.get_job("tick")).revision == 1  # one create, eleven that changed nothing
        for pod in pods:
            assert pod.stdin is not None
            pod.stdin.write(b"\n")
        assert [(await line(pod), await line(pod)) for pod in pods] == [("forked", "0 0 0 0")] * 3
        found = dues()
        assert found == list(range(found[0], found[-1] + 1, 1_000))
        # A definition that differs is deployed.
        other: tenure.JobOptions = {**EACH_SECOND, "schedule": timedelta(seconds=2)}
        client.job("tick", **other)(lambda run: None)
        async with working(client):
            await until_served(client, "tick")
            assert (await client.get_job("tick")).revision == 2


async def test_run_of_killed_worker_resumes_from_checkpoint(sidecar: Process) -> None:
    async with (
        tenure.connect(sidecar.address) as client,
        program("serve", sidecar.address, "digest") as one,
        program("serve", sidecar.address, "digest") as two,
    ):
        await client.apply_job("digest", **MANUAL)
        await until_served(client, "digest", workers=2)
        await client.trigger_job("digest")
        said = {asyncio.create_task(line(process)): process for process in (one, two)}
        (first,), _ = await asyncio.wait(said, return_when=asyncio.FIRST_COMPLETED)
        holder = said.pop(first)
        assert first.result() == "run 1 none"
        assert await line(holder) == "stored"
        holder.kill()
        ((second, _),) = said.items()
        assert await second == "run 2 half"
        occurrence = await until_ended(client, "digest", state="succeeded")
        assert occurrence.attempt == 2


async def test_after_a_kill_the_next_attempt_repeats_no_effect(sidecar: Process) -> None:
    """The first mail's receipt is known. Whether the second one was sent is in doubt, so the occurrence is held."""
    async with tenure.connect(sidecar.address) as client, program("mail", sidecar.address, "digest") as killed:
        await client.apply_job("digest", **MANUAL)
        await until_served(client, "digest")
        await client.trigger_job("digest")
        assert [await line(killed), await line(killed)] == ["sent ann", "sent bob"]
        killed.kill()
        await killed.wait()

        @tenure.effect(name="mail")
        async def send(to: str) -> str:
            raise AssertionError(f"a second mail to {to}")

        receipts: list[str] = []

        @client.job("digest")
        async def handler(run: tenure.Run) -> None:
            receipts.append(await send("ann"))
            with pytest.raises(tenure.RecordUnknown, match=r"mail is in doubt.*tenure dedup resolve digest-"):
                await send("bob")

        async with working(client):
            held = await until_ended(client, "digest", state="unknown")
            assert (held.attempt, held.reason) == (2, "effect_in_doubt")
        assert receipts == ["receipt for ann"]


async def test_an_interrupt_cancels_the_handler_and_is_acknowledged(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        runs: list[tenure.Run] = []

        @client.job("digest", **MANUAL)
        async def handler(run: tenure.Run) -> None:
            runs.append(run)
            await asyncio.Event().wait()

        async with working(client):
            await until_served(client, "digest")
            await client.trigger_job("digest")
            await eventually(lambda: runs)
            request = job_pb2.InterruptRunRequest(
                tenant="default", run_id=runs[0].run_id, actor="me", reason="enough", request_id="i"
            )
            await client._connection.unary(
                lambda channel: job_pb2_grpc.JobServiceStub(channel).InterruptRun(request, timeout=10), timeout=10
            )
            occurrence = await until_ended(client, "digest", state="cancelled")
            assert (runs[0].interrupt_cause, runs[0].interrupt_reason) == ("operator", "enough")
            assert "operator" in occurrence.reason
            shown, text = await client.explain("digest")
            assert (shown[0].due_wall_ms, shown[0].attempt) == (runs[0].due_wall_ms, 1)
            assert text


async def test_a_timeout_interrupts_and_the_next_attempt_is_another_run(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        causes: list[str | None] = []

        @client.job("digest", **options(run_timeout=1.0, retry_initial=0.1, attempts_max=2))
        async def handler(run: tenure.Run) -> str:
            try:
                if run.attempt == 1:
                    await asyncio.Event().wait()
            finally:
                causes.append(run.interrupt_cause)
            return str(run.attempt)

        async with working(client):
            await until_served(client, "digest")
            await client.trigger_job("digest")
            occurrence = await until_ended(client, "digest", state="succeeded")
        assert causes == ["timeout", None]
        assert occurrence.attempt == 2


@pytest.mark.parametrize("finishes", [False, True])
async def test_hung_sidecar_stops_run_and_accepts_report_later(sidecar: Process, finishes: bool) -> None:
    """Guarded work stops when nothing is known for longer than the staleness. The session lives on: its holder's word
    about its run counts, be it that it has stopped, or that it was done.
    """
    async with tenure.connect(sidecar.address, ttl_ms=60_000, switch_staleness=1.0) as client:
        causes: list[str | None] = []
        attempts: list[int] = []

        @client.job("digest", **options(retry_initial=0.1, attempts_max=3))
        async def handler(run: tenure.Run) -> str:
            attempts.append(run.attempt)
            if run.attempt == 1:
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    causes.append(state_of(run).interrupt_cause)
                    if not finishes:
                        raise
                    assert (task := asyncio.current_task()) and not task.uncancel()
            return f"attempt {run.attempt}"

        async def guarded() -> None:
            async with client.guard("digest"):
                await asyncio.Event().wait()

        async with working(client):
            await until_served(client, "digest")
            await client.trigger_job("digest")
            await eventually(lambda: attempts)
            guard = asyncio.create_task(guarded())
            await eventually(lambda: client._state.serving.guards)
            sidecar.signal(signal.SIGSTOP)
            try:
                with pytest.raises(tenure.SwitchStateUnknown):
                    await guard
                await eventually(lambda: causes == ["switch_state_unknown"])
                assert client.switch_state() is tenure.SwitchState.UNKNOWN
            finally:
                sidecar.signal(signal.SIGCONT)
            occurrence = await until_ended(client, "digest", state="succeeded")
            assert occurrence.attempt == (1 if finishes else 2)
            await eventually(lambda: client.switch_state() is tenure.SwitchState.ACTIVE)


@pytest.mark.quick
async def test_partitioned_worker_is_replaced_and_late_report_ignored(nodes: list[Process]) -> None:
    async with AsyncExitStack() as stack:
        one, two, three = [
            await stack.enter_async_context(tenure.connect(f"unix:{node.socket}", ttl_ms=2_000)) for node in nodes
        ]
        runs: list[tuple[str, tenure.Run]] = []
        causes: list[str | None] = []

        async def handler(run: tenure.Run, name: str) -> str:
            runs.append((name, run))
            if run.attempt == 1:
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    causes.append(run.interrupt_cause)
                    return "late"  # swallowed: it says that it was done
            return "in time"

        async def by_one(run: tenure.Run) -> str:
            return await handler(run, "one")

        async def by_two(run: tenure.Run) -> str:
            return await handler(run, "two")

        one.job("digest", **MANUAL)(by_one)
        two.job("digest", **MANUAL)(by_two)
        await stack.enter_async_context(working(one))
        await until_served(three, "digest")
        await three.trigger_job("digest")
        await eventually(lambda: runs)
        await stack.enter_async_context(working(two))
        await until_served(three, "digest", workers=2)
        stopped = nodes[0].process
        assert stopped is not None
        stopped.send_signal(signal.SIGSTOP)
        occurrence = await until_ended(three, "digest", state="succeeded")
        assert occurrence.result == b""  # listed without
        assert [(name, run.attempt) for name, run in runs] == [("one", 1), ("two", 2)]
        # Cancelled before the other could begin.
        assert causes
        assert causes[0] in ("session_in_danger", "switch_state_unknown")
        assert not runs[0][1].valid
        assert runs[1][1].token > runs[0][1].token
        stopped.send_signal(signal.SIGCONT)
        await eventually(lambda: one.node_id == "n1" and one.session_id not in ("", runs[0][1].session_id), 30.0)
        shown, _ = await three.explain("digest")
        assert (shown[0].state, shown[0].attempt, shown[0].result) == ("succeeded", 2, b"in time")


async def test_a_handler_that_blocks_its_event_loop_keeps_its_run(
    sidecar: Process, caplog: pytest.LogCaptureFixture
) -> None:
    async with tenure.connect(sidecar.address) as client:
        attempts: list[int] = []

        @client.job("pages", **MANUAL)
        async def pages(run: tenure.Run) -> None:
            attempts.append(run.attempt)
            for _ in range(2):
                time.sleep(4.5)  # noqa: ASYNC251  a synchronous model client
                await asyncio.sleep(0.05)

        async with working(client):
            await until_served(client, "pages")
            await client.trigger_job("pages")
            await until_ended(client, "pages", state="succeeded")
        assert attempts == [1]
        await eventually(lambda: "event loop was blocked for" in caplog.text)
        assert "in pages (" in caplog.text


async def test_lease_and_guard_survive_event_loop_blocked_beyond_ttl(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        session = client.session_id
        async with client.lease("ledger") as lease, client.guard():
            time.sleep(17)  # noqa: ASYNC251
            assert lease.valid
            assert (await lease.check()).current
        assert client.session_id == session


async def test_short_sidecar_outage_costs_no_attempt(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address, ttl_ms=60_000) as client:  # a start takes long on a busy machine
        attempts: list[int] = []
        back = asyncio.Event()

        @client.job("long", **MANUAL)
        async def long(run: tenure.Run) -> None:
            attempts.append(run.attempt)
            async with client.guard("long"):
                await back.wait()

        async with working(client):
            await until_served(client, "long")
            await client.trigger_job("long")
            await eventually(lambda: attempts)
            sidecar.kill()
            away = asyncio.get_running_loop().time()
            await eventually(lambda: asyncio.get_running_loop().time() > away + 5.5, timeout_s=20)
            assert client.switch_state() is tenure.SwitchState.UNKNOWN
            sidecar.start()
            await sidecar.listening()
            await eventually(lambda: client.switch_state() is tenure.SwitchState.ACTIVE, timeout_s=20)
            back.set()
            await until_ended(client, "long", state="succeeded")
        assert attempts == [1]


async def test_results_survive_graceful_shutdown_of_whole_site(nodes: list[Process]) -> None:
    """As when a whole site goes down in order. The other sidecars have no agents to wait for."""
    async with tenure.connect(f"unix:{nodes[0].socket}") as client:
        begun = asyncio.Event()

        @client.job("last", **MANUAL)
        async def last(run: tenure.Run) -> str:
            begun.set()
            await eventually(lambda: all("stopping" in "".join(node.lines()) for node in nodes))
            told = time.monotonic()
            await eventually(lambda: time.monotonic() > told + 1)
            return "done"

        work = asyncio.create_task(client.work())
        await until_served(client, "last")
        await client.trigger_job("last")
        await begun.wait()
        client.stop_work()
        for node in nodes:
            node.terminate()
        await work
    for node in nodes:
        await node.ended()
        node.start()
    await all_ready(nodes)
    async with tenure.connect(f"unix:{nodes[0].socket}", session=False) as client:
        ended = await until_ended(client, "last", state="succeeded")
        assert ended.attempt == 1
