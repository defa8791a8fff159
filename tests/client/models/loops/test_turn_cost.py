"""The work and the garbage that each turn of a framework causes."""

import asyncio
import dataclasses
import functools
import gc
import weakref
from unittest.mock import Mock

import pytest
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD
from tenure._durable.journal import locations
from tenure._inspection.changes import tracker
from tenure._models.loops.loop import Framework, Loop

from tests.client.durable.support import Sync

TURNS = 5


@pytest.mark.process
async def test_finished_turn_frees_its_request_without_the_garbage_collector(start, style):
    requests = weakref.WeakSet()
    kept = []

    async def handler(run):
        is_sync = isinstance(style, Sync)
        loop = Loop.start(Framework(), "support", ["hello"])
        for _ in range(TURNS):
            ask = functools.partial(str, "yes") if is_sync else functools.partial(asyncio.sleep, 0, "yes")
            requests.add(ask)
            await loop.turn(IN_THREAD if is_sync else IN_LOOP, ask)
        kept.append(len(requests))

    gc.disable()
    try:
        async with start(handler) as job:
            await job.reaches("SUCCEEDED")
    finally:
        gc.enable()
    assert kept == [1]  # the one in ``ask``


@pytest.mark.process
async def test_count_that_no_call_watches_is_not_encoded(start, style, monkeypatch):
    create_encoder = Mock(wraps=tracker.ValueEncoder)
    monkeypatch.setattr(tracker, "ValueEncoder", create_encoder)

    async def handler(run):
        usage = {"tool_calls": 0}
        loop = Loop.start(Framework(), "support", ["hello"], counters={"usage": usage})
        with loop.counting():
            usage["tool_calls"] += 1

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert create_encoder.call_count == 0


def test_empty_fields_of_a_tasks_argument_are_not_inspected(monkeypatch):
    context = dataclasses.make_dataclass("Context", [f"field_{number}" for number in range(60)])
    sample = Mock(wraps=locations._sample)
    monkeypatch.setattr(locations, "_sample", sample)
    assert sample(context("order", 7, *[None] * 58), locations.DEPTH_MAX) == ["order", "7", *[[]] * 10]
    assert sample.call_count == 2
