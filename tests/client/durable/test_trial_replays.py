"""An approval after a step whose result is not stored, on a real sidecar."""

import itertools

import pytest

from tests.client.durable.support import Async, Sync, approve_all, triggered

pytestmark = [pytest.mark.process, pytest.mark.parametrize("style", [Async(), Sync()], ids=["async", "sync"])]


def define_handler(style, wordings, sent):
    @style.step(varies="wordings")
    def draft():
        text = next(wordings)
        return lambda: text

    @style.effect(key="to", approval=True)
    def send(to, text):
        sent.append(text)

    async def handler(run):
        await send("ann", (await draft())())

    return style.handler(handler)


async def test_request_that_changes_asks_nobody(address, style):
    sent = []
    async with triggered(address, define_handler(style, itertools.count(), sent)) as job:
        failed = await job.reaches("FAILED")
        assert await job.client.list_approvals(job.name) == []
    assert "nobody was asked to approve send" in failed.error
    assert "the result of draft" in failed.error
    assert sent == []


async def test_stable_request_asks_once_at_no_attempt(address, style):
    sent = []
    async with triggered(address, define_handler(style, itertools.repeat("hi"), sent), attempts_max=1) as job:
        assert await approve_all(job) == [{"to": "ann", "text": "hi"}]
        await job.reaches("SUCCEEDED")
    assert sent == ["hi"]
