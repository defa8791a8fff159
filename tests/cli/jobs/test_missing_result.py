"""An operator settles an effect without its result, and adds the result when the handler turns out to need it."""

import contextlib
import re

import pytest
import tenure
from tenure.v1 import job_pb2

from sidecar.cli.jobs import review
from tests.client.durable.support import Async, triggered

pytestmark = pytest.mark.process


def first_command(text):
    return next(line for line in text.splitlines() if line.startswith("tenure ")).removeprefix("tenure ")


def missing_result_lines(occurrence, flags):
    questions = review.diagnose(occurrence, job_pb2.Job(name=occurrence.job)).questions
    return [line for each in questions for line in review.question_lines(each, occurrence, flags)]


async def advice(job, result):
    """Return the advised command, with a result filled in."""
    command = first_command("\n".join(missing_result_lines(await job.occurrence(), "")))
    return command.replace("--result ''", f"--result '{result}'")


async def test_added_result_unblocks_later_customers(terminal, style, mail):
    mail.faults["bob"] = ["reset"]
    ids = {}

    @style.effect
    def email(to):
        return mail.post(to).json()

    async def handler(run):
        for to in ("ann", "bob", "eve"):
            ids[to] = (await email(to))["id"]

    async with triggered(terminal.address(), style.handler(handler), attempts_max=2) as job:
        await job.doubt()
        text = (await terminal.paste(f"job held {job.name}")).out
        assert "Without a result, the handler receives None" in text
        settle = first_command(text[text.index("Choose this if the call took") :])
        assert "It has no result" in (await terminal.paste(settle)).out
        assert "NoneType" in (await job.reaches("FAILED")).error

        assert "must be JSON" in (await terminal.paste(await advice(job, "{id: m7}"), status=2)).err
        await terminal.paste(await advice(job, ""))
        added = await advice(job, '{"id": "m7"}')
        retry = first_command((await terminal.paste(added)).out)
        assert "can only be forgotten" in (await terminal.paste(added.replace("m7", "m8"), status=1)).err
        assert not missing_result_lines(await job.occurrence(), "")
        await terminal.paste(retry)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "eve"] and ids["bob"] == "m7"


async def test_added_result_repeats_no_later_effect(terminal, mail):
    mail.faults["order"] = ["reset"]
    order = Async().effect(mail.send)
    confirm = Async().effect(mail.send, name="confirm", key="to")

    async def handler(run):
        await confirm(f"confirm-{await order('order')}")
        raise tenure.Permanent("a later failure")

    async with triggered(terminal.address(), handler) as job:
        await job.settle(happened=True)
        await job.reaches("FAILED")
        await terminal.paste(await advice(job, "7"))
        await job.client.retry_job(job.name)
        assert "has not reached" in (await job.doubt()).error
    assert mail.received == ["order", "confirm-None"]


async def test_result_that_was_not_stored_can_be_added(terminal, mail):
    send = Async().effect(lambda: mail.send("ann") * 200_000, name="large")
    results = []

    async def handler(run):
        results.append(await send())
        if run.attempt == 1:
            raise ValueError("a later failure")

    async with triggered(terminal.address(), handler, attempts_max=2) as job:
        failed = await job.reaches("FAILED")
        assert "gives the handler an error" in "".join(missing_result_lines(failed, ""))
        await terminal.paste(await advice(job, '"short"'))
        await job.client.retry_job(job.name)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"] and results[-1] == "short"


async def test_command_in_the_error_of_a_doubt_works(terminal, mail):
    mail.faults["ann"] = ["reset"]
    send = Async().effect(mail.send)
    messages = []

    async def handler(run):
        with contextlib.suppress(OSError):
            return await send("ann")
        with pytest.raises(tenure.RecordUnknown) as raised:
            await send("ann")
        return messages.append(str(raised.value))

    async with triggered(terminal.address(), handler) as job:
        await job.doubt()
        assert "receives None" in messages[0]
        await terminal.paste(re.findall("`tenure (.*?)`", messages[0])[0].replace("--result ''", "--result 7"))
        assert (await job.reaches("SUCCEEDED")).result == b"7"
