"""A stream without its final usage counts at least the output that has arrived."""

import asyncio
import contextlib
import gc
import json
import os
import subprocess
import sys
from pathlib import Path

import grpc
import httpx2
import pytest
import tenure
import tenure.metering
from tenure import testing
from tenure.v1 import budget_pb2, budget_pb2_grpc

from tests.client.durable.support import OPTIONS, serving
from tests.client.models.metering.test_responses import frames, sse
from tests.support.waiting import eventually

WORDS = 30_000
TEXT = "word " * 100
PRICE = tenure.Price(input=0, output=100)
URL = "http://model.invalid/v1/chat/completions"
CHAT = sse({"choices": [{"delta": {"role": "assistant", "content": TEXT}}]})
FORMATS = {
    "chat": CHAT,
    "completion": sse({"choices": [{"text": TEXT}]}),
    "reasoning": sse({"choices": [{"delta": {"reasoning_content": TEXT}}]}),
    "tool": sse({"choices": [{"delta": {"tool_calls": [{"function": {"arguments": TEXT}}]}}]}),
    "responses": sse({"type": "response.output_text.delta", "delta": TEXT}, {"type": "x.done", "text": TEXT}),
    "messages": sse({"type": "content_block_delta", "delta": {"type": "text_delta", "text": TEXT}}),
    "messages tool": sse({"type": "content_block_delta", "delta": {"partial_json": TEXT}}),
    "gemini": sse({"candidates": [{"content": {"parts": [{"text": TEXT}]}}]}),
    "gemini list": b"[" + json.dumps({"candidates": [{"content": {"parts": [{"text": TEXT}]}}]}).encode(),
    "converse": frames({"delta": {"text": TEXT}}),
    "invoke": frames({"generation": TEXT}, wrapped=True),
}


class Stream(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    """Sends 30,000 words, and then its ending."""

    def __init__(self, chunk, ending):
        self.chunk = chunk
        self.ending = ending

    def __iter__(self):
        yield from [self.chunk] * (WORDS // 100)
        if isinstance(self.ending, BaseException):
            raise self.ending
        yield self.ending

    async def __aiter__(self):
        for each in self:
            yield each


def open_client(make, chunk=CHAT, ending=b"", **options):
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200, stream=Stream(chunk, ending)))
    return make(transport=transport, price=PRICE, **options)


def build(http, **fields):
    return http.build_request("POST", URL, json={"model": "local", "stream": True, **fields})


def spend(chunk=CHAT, ending=b"", **fields):
    def handler(run):
        http = open_client(tenure.metering.client, chunk, ending)
        with contextlib.suppress(httpx2.TransportError):
            http.send(build(http, **fields))

    return testing.run(handler, budget_usd=1).spent.usd


@pytest.mark.parametrize("name", FORMATS)
def test_output_counts_in_every_format(name):
    assert 3 <= spend(FORMATS[name]) < 6


@pytest.mark.parametrize("error", [httpx2.ReadError("reset"), httpx2.ReadTimeout("late")], ids=repr)
def test_broken_stream_counts(error):
    assert 3 <= spend(ending=error) < 3.2


def test_final_usage_replaces_the_estimate():
    usage = {"choices": [], "usage": {"prompt_tokens": 1, "completion_tokens": 20_000}}
    assert spend(ending=sse(usage, "[DONE]")) == 2


@pytest.mark.parametrize(("maximum", "least", "most"), [(9_000, 0.9, 0.9), (10, 0.03, 0.032)])
def test_only_a_certain_count_exceeds_a_stated_maximum(maximum, least, most):
    assert least <= spend(max_tokens=maximum) <= most


@pytest.mark.parametrize("record", [False, True])
@pytest.mark.parametrize("stop", ["close", "keep", "collect", "raise", "cancel"])
async def test_stream_counts_however_its_reader_stops(stop, record):
    kept = []

    async def read():
        http = open_client(tenure.metering.async_client, record=record)
        response = await http.send(build(http), stream=True)
        kept.append(chunks := response.aiter_bytes())
        for _ in range(WORDS // 100):
            await anext(chunks)
        if stop == "close":
            await response.aclose()
        if stop == "raise":
            raise ValueError
        if stop == "cancel":
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async def handler(run):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.create_task(read())
        if stop == "collect":
            kept.clear()
            gc.collect()

    assert 3 <= (await testing.run(handler, budget_usd=1)).spent.usd < 3.2


def serve(job):
    """Run an agent that reads 30,000 words, and then waits with its stream open."""
    agent = tenure.Agent("reader")
    http = open_client(tenure.metering.async_client)

    @agent.job(job)
    async def read(run):
        chunks = (await http.send(build(http), stream=True)).aiter_bytes()
        for _ in range(WORDS // 100):
            await anext(chunks)
        await asyncio.Event().wait()

    agent.run()


@pytest.mark.process
@pytest.mark.parametrize("stop", ["interrupt", "crash"])
async def test_stream_counts_after_its_run_is_stopped(address, stop):
    name = f"reader-{stop}"
    command = [sys.executable, "-c", f"from {__name__} import serve; serve({name!r})"]
    async with serving(address, name) as job, grpc.aio.insecure_channel(address) as channel:
        budgets = budget_pb2_grpc.BudgetServiceStub(channel)

        async def has_counted(field):
            listed = await budgets.ListBudgets(budget_pb2.ListBudgetsRequest(tenant="default"), timeout=10)
            return any(getattr(each.uses[0], field) >= 3_000_000 for each in listed.budgets if each.name == name)

        cap = {"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_MONTH", "amount": 10_000_000}
        request = budget_pb2.SetBudgetRequest(tenant="default", name=name, spec={"caps": [cap]}, actor="a", reason="a")
        await budgets.SetBudget(request, timeout=10)
        await job.client.apply_job(name, budget=name, estimated_cost_micros=1, delivery="at_most_once", **OPTIONS)
        await job.client.trigger_job(name)
        environment = os.environ | {"TENURE_ADDRESS": address}
        with subprocess.Popen(command, env=environment, cwd=Path(__file__).parents[4]) as agent:  # noqa: ASYNC220
            try:
                await eventually(lambda: has_counted("reserved"), 60, "the allowance covers the output")
                if stop == "interrupt":
                    await job.interrupt()
                else:
                    agent.kill()
                await eventually(lambda: has_counted("spent"), 60, "the output counts")
            finally:
                agent.kill()
