"""A hold says what to look up, and how to write a tool that a model may call twice."""

import dataclasses
import functools

import pytest
import tenure
from tenure._inspection.identity.arguments import describe_arguments

from tests.client.durable.support import triggered


@dataclasses.dataclass
class Tool:
    schema: tuple[str, ...] = ("a long description " * 9,) * 9

    @tenure.effect
    def execute(self, to):
        raise TimeoutError


@pytest.mark.process
async def test_hold_shows_arguments_before_fields(address):
    async with triggered(address, lambda run: Tool().execute("ann")) as job:
        assert (await job.doubt()).detail.startswith('{"to": "ann", "schema": ["a long')


def test_report_shows_arguments_before_self():
    assert describe_arguments(functools.partial(Tool.execute, Tool(), "ann")).startswith('{"to": "ann", "self": {')


@pytest.mark.process
@pytest.mark.parametrize(("key", "second_reason"), [(None, "late"), ("order", "too late")])
async def test_repeated_tool_names_the_working_forms(start, style, mail, key, second_reason):
    @style.effect(key=key)
    def refund(order, reason):
        mail.send(order)

    async def handler(run):
        await refund("7", "late")
        await refund("7", second_reason)

    async with start(handler) as job:
        ended = await (job.reaches("FAILED") if key else job.doubt())
    assert "tool call's ID" in ended.error and "one_write=[...]" in ended.error
    assert (mail.received, ended.attempt) == (["7"], 1)
