"""A job drains a list, and its next occurrence does the work of one that is held or has failed."""

import contextlib

import pytest
import tenure

from sidecar.cli.terminal import prompts
from tests.cli.jobs.test_explain import printed, requests_of
from tests.client.durable.support import triggered

pytestmark = pytest.mark.process


@pytest.fixture
def overtaken(terminal, mail):
    """Yield the job and its first occurrence, whose payment of a has met ``fault``."""

    @contextlib.asynccontextmanager
    async def overtaken(fault, **options):
        unpaid = tenure.step(lambda: ["a", "b", "c"], name="unpaid")
        pay = tenure.effect(mail.send, name="pay", key="to", one_write=True, **options)
        mail.faults["a"] = [fault]

        def handler(run):
            for invoice in unpaid():
                pay(invoice)

        async with triggered(terminal.address(), handler, attempts_max=1) as job:
            first = await job.ended()
            await job.client.trigger_job(job.name)
            await job.reaches("SUCCEEDED")
            yield job, f"{job.name} {first.due_wall_ms}"

    return overtaken


def assert_warns(text):
    assert "Later occurrences have already made 3 effects" in text and 'scope="job"' in text
    notes = [(line.split(":")[0].strip(), line.split(", ")[-1]) for line in text.splitlines() if "by this one" in line]
    assert notes == [
        ("pay (a)", "also begun by this one"),
        ("pay (b)", "not begun by this one"),
        ("pay (c)", "not begun by this one"),
    ]


async def test_warned_operator_gives_the_hold_up(terminal, overtaken, mail, monkeypatch):
    async with overtaken("reset") as (job, first):
        assert_warns((await terminal.paste(f"job held {job.name}")).out)
        text = (await terminal.paste(f"explain {first}")).out
        assert_warns(text)
        monkeypatch.setattr(prompts, "is_interactive", lambda _: True)
        monkeypatch.setattr(prompts, "confirm", lambda *_: False)
        for command in (printed(text, "--as completed"), f"job resolve {first} --attempt 1 --as retry --reason x"):
            declined = await terminal.paste(command, status=1)
            assert_warns(declined.err)
            assert "nothing was changed" in declined.err
        await terminal.paste(printed(text, "--as failed"))
        assert "has ended: failed" in (await terminal.paste(printed(text, "--as completed"))).out
    assert mail.received == ["a", "a", "b", "c"]


@pytest.mark.parametrize(("fault", "command"), [("reset", "--as completed"), (404, "job retry")])
async def test_script_is_warned_but_not_stopped(terminal, overtaken, fault, command):
    async with overtaken(fault) as (_, first):
        text = (await terminal.paste(f"explain {first}")).out
        assert_warns((await terminal.paste(printed(text, command))).err)


async def test_preview_of_a_batch_warns(terminal, overtaken):
    async with overtaken(404) as (job, _):
        assert_warns((await terminal.paste(f"job retry {job.name} --all --dry-run")).out)


async def test_job_scope_needs_no_warning(terminal, overtaken):
    async with overtaken(404, scope="job") as (_, first):
        assert "Later occurrences" not in (await terminal.paste(f"explain {first}")).out


async def test_triggers_with_other_work_need_no_warning(terminal, mail):
    pay = tenure.effect(mail.send, name="pay", key="to", one_write=True)
    mail.faults["a"] = [404]
    async with triggered(terminal.address(), lambda run: pay(run.payload.decode()), attempts_max=1) as job:
        await job.ended()
        for invoice, is_warned in ((b"a", False), (b"b", False), (b"a", True)):
            await job.client.trigger_job(job.name, payload=invoice)
            await job.ended()
            warning = (await terminal.paste(f"job retry {job.name} --dry-run")).err
            assert ("pay (a)" in warning) == is_warned and "pay (b)" not in warning


async def test_second_request_for_one_effect_is_named(terminal, mail):
    refund = tenure.effect(mail.send, name="refund", key="to", approval=True)
    async with triggered(terminal.address(), lambda run: refund(run.payload.decode() or "ann")) as job:
        (first,) = await requests_of(job)
        for count, to in enumerate((b"bob", b"ann"), 2):
            await job.client.trigger_job(job.name, payload=to)
            await requests_of(job, count)
            text = (await terminal.paste(f"approval show {first.id}")).out
            assert ("has asked for the same effect" in text) == (to == b"ann")
