"""Counts what one turn of the benchmark's plain agent loop costs the cluster and the Python client."""

import asyncio
import contextlib
import json
import re
import sys
import threading
from collections import Counter
from contextvars import ContextVar
from pathlib import Path

import pytest
import tenure
from tenure._base.runtime.mailbox import Mailbox
from tenure._inspection.identity import arguments
from tenure._jobs import call_log
from tenure._session.connection.session import Session
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from bench.programs import loops
from tests.client.durable.support import OPTIONS, triggered
from tests.client.sidecar_helpers import working
from tests.support import sidecars

pytestmark = [pytest.mark.process, pytest.mark.gate]

CLIENT = str(Path(tenure.__file__).parent)
TURNS = 30
RESULT_BYTES = len(json.dumps({"role": "assistant", "content": loops.reply(0)}))
ask = tenure.step(loops.ask)


@pytest.fixture(scope="module")
def sidecar():
    with sidecars.running_sync() as process:
        yield process


@pytest.fixture(autouse=True)
def report_only_at_the_end(monkeypatch):
    """Reports are sent by a timer, so their number would depend on the speed of the machine."""
    monkeypatch.setattr(call_log, "INTERVAL_S", 3_600)


def observe(monkeypatch, owner, name, note):
    """Call ``note`` with the result and the arguments of each call of a function."""
    original = getattr(owner, name)

    def observed(*args, **kwargs):
        result = original(*args, **kwargs)
        note(result, *args)
        return result

    monkeypatch.setattr(owner, name, observed)


async def measure_log(sidecar):
    async with sidecar.channel() as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)
        status = await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=10)
    _, metrics = await asyncio.to_thread(sidecar.get, "metrics")
    (size,) = re.findall(r"^tenure_\w*log_bytes\S* (\S+)$", metrics, re.MULTILINE)
    return Counter(entries=status.last_index, bytes=int(float(size)))


async def test_turn_is_one_request_and_one_log_entry(sidecar, monkeypatch):
    requests = Counter()
    sizes = Counter()
    log = Counter()

    def note_request(result, session, operation, request):
        requests[operation.kind.field] += 1
        sizes[operation.kind.field] += request.ByteSize()

    async def handler(run):
        observe(monkeypatch, Session, "submit", note_request)
        log.subtract(await measure_log(sidecar))
        conversation = []
        for _ in range(TURNS):
            conversation.append(await ask(conversation))

    async with triggered(sidecar.address, handler) as job:
        await job.reaches("SUCCEEDED")
        log.update(await measure_log(sidecar))
        assert requests == {"save_step": TURNS, "report_calls": 1, "complete_run": 1}

    assert sizes["save_step"] / TURNS < RESULT_BYTES + 500
    assert sizes["report_calls"] / TURNS < 450
    # The report, the end of the run and the leader's timers add a few entries.
    assert TURNS <= log["entries"] <= TURNS + 10
    assert RESULT_BYTES < log["bytes"] / TURNS < RESULT_BYTES + 1_100


@contextlib.contextmanager
def counting_work():
    """Count the lines that the client executes for this task, and the characters that it serializes and masks."""
    work = Counter()
    is_measured = ContextVar("is_measured", default=False)  # The test's own polling shares the thread.
    is_measured.set(True)
    before = sys.gettrace()

    def count_line(frame, event, argument):
        work["lines"] += event == "line" and is_measured.get()
        return count_line

    with pytest.MonkeyPatch.context() as patch:
        observe(patch, json.JSONEncoder, "iterencode", lambda parts, *_: work.update(serialized=sum(map(len, parts))))
        observe(patch, arguments, "mask_text", lambda text, *_: work.update(masked=len(text)))
        sys.settrace(lambda frame, *_: count_line if frame.f_code.co_filename.startswith(CLIENT) else None)
        try:
            yield work
        finally:
            sys.settrace(before)


@pytest.mark.parametrize("key", [None, len], ids=["arguments", "key"])
async def test_client_only_compares_the_earlier_messages(sidecar, key):
    step = tenure.step(loops.ask, key=key)
    work = {}

    async def handler(run):
        for length in (10, 200, 400):
            conversation = [{"role": "user", "content": loops.reply(at)} for at in range(length)]
            conversation.append(await step(conversation))
            with counting_work() as work[length]:
                await step(conversation)

    async with triggered(sidecar.address, handler) as job:
        await job.reaches("SUCCEEDED")

    for each in work.values():
        assert each["serialized"] < 3 * RESULT_BYTES  # the new message, the result and the summary
        assert each["masked"] < 4 * RESULT_BYTES  # the messages that fit into the summary
    assert work[10]["lines"] < 2_400
    lines_per_message = (work[400]["lines"] - work[200]["lines"]) / 200
    assert lines_per_message < 15  # With a key, the messages are inputs, and are compared too.


async def test_concurrent_turns_wake_the_io_thread_together(sidecar, monkeypatch):
    """An earlier wake-up would send some of the steps ahead, in a log entry of their own."""
    runs = 4
    ready = asyncio.Barrier(runs + 1)
    released = asyncio.Event()
    events = []

    @tenure.step
    async def answer():
        events.append("turn")

    async def handler(run):
        await ready.wait()
        await released.wait()
        await answer()
        await ready.wait()

    def note_wake(*_):
        if threading.current_thread() is threading.main_thread():
            events.append("wake")

    async with asyncio.timeout(60), tenure.connect(sidecar.address) as client:
        for number in range(runs):
            await client.apply_job(f"loop-{number}", **OPTIONS)
            await client.trigger_job(f"loop-{number}")
            client.job(f"loop-{number}")(handler)
        async with working(client, slots=runs):
            await ready.wait()
            await client.get_job("loop-0")  # Meanwhile, all handlers leave the barrier.
            observe(monkeypatch, Mailbox, "flush", note_wake)
            released.set()
            await ready.wait()

    assert events[:runs] == ["turn"] * runs
