"""A credential in an argument or an error reaches neither the cluster's files nor an operator's terminal."""

import asyncio
import contextlib
import itertools

import pytest
import tenure

from tests.cli.test_commands import tenure as run_command
from tests.client.durable.support import asked, triggered
from tests.support.sidecars import running

pytestmark = pytest.mark.process

SECRET = "hunter2x9Zq"
TEXT = f"401 for https://bank.test/pay?api_key={SECRET}&to=ann with {{'client_secret': '{SECRET}b'}}"


def fail():
    raise ValueError(TEXT)


def fail_with(kind):
    raise kind(TEXT)


async def test_secret_is_neither_stored_nor_shown(tmp_path, style):
    lookups = itertools.count()

    def look_up():
        return "sent" if next(lookups) else fail()

    read = style.step(fail, name="read")
    pay = style.effect(lambda to, api_key: "paid", name="pay", approval=True)
    decline = style.effect(lambda: fail_with(tenure.NotDone), name="decline")
    notify = style.effect(lambda: fail_with(TimeoutError), name="notify", in_doubt=look_up)
    refund = style.effect(lambda api_key: fail(), name="refund")

    async def handler(run):
        for caught in (read, decline):
            with contextlib.suppress(ValueError, tenure.NotDone):
                await caught()
        await pay("ann", SECRET)
        await notify()
        await refund(SECRET)

    async def show(*arguments):
        ended = await asyncio.to_thread(run_command, *arguments, TENURE_ADDRESS=node.address)
        assert ended.stdout, ended.stderr
        return ended.stdout + ended.stderr

    async with running(tmp_path) as node:
        await node.ready()
        async with triggered(node.address, style.handler(handler), attempts_max=5) as job:
            (request,) = await asked(job)
            shown = [await show("approval", "ls"), await show("approval", "show", request.id)]
            await job.client.decide_approval(request.id, approve=True)
            assert "api_key=***&to=ann" in (await job.doubt()).error

            with pytest.raises(ValueError, match=SECRET):  # The caller's own exception stays whole.
                await job.client.idempotent(key=lambda: "once", final_errors=(ValueError,))(fail)()
            await (await job.client.begin("begun")).fail(TEXT, retryable=False)
            shown += [await show("audit", "--json"), await show("job", "show", job.name)]
            shown += [await show("explain", job.name, "--json"), await show("job", "held")]
        stored = b"".join(each.read_bytes() for each in (tmp_path / node.node).rglob("*") if each.is_file())

    assert '"api_key": "***"' in stored.decode("latin-1") and "&to=ann" in "".join(shown)
    assert [each for each in (*shown, stored.decode("latin-1"), *node.lines()) if SECRET in each] == []
