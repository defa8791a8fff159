"""Agent loops beside restores, pauses and full stores."""

import pytest
import tenure

from tests.client.durable.own_sidecar import running
from tests.client.durable.support import OPTIONS, approve_all, asked, fail_first, serving, triggered
from tests.client.models.loops.framework import Agent, as_tool
from tests.end_to_end.operating import command
from tests.support import sidecars

pytestmark = pytest.mark.process


async def test_restore_holds_a_tool_that_ran_later(folder, style, mail):
    agent = Agent(style, lambda _, words: mail.send(words))

    async def handler(run):
        await agent.run()

    (folder / "new").mkdir()
    async with running(sidecars.one(folder)) as address:
        async with tenure.connect(address) as client:
            await client.apply_job("mail", **OPTIONS)
            await client.trigger_job("mail")
        await command("backup", "save", folder / "backup", address=address)
        async with serving(address, "mail", style.handler(handler)) as job:
            await job.reaches("SUCCEEDED")
    restored = sidecars.one(folder / "new", cluster_id="c2", bootstrap="false")
    await command("backup", "restore", folder / "backup", **restored.settings)
    async with running(restored) as address, serving(address, "mail", style.handler(handler)) as job:
        await command("job", "retry", "mail", "--state", "held", "--reason", "restored", "--yes", address=address)
        await command("resume", "--fleet", "--reason", "restored", "--yes", address=address)
        assert (await job.settle(happened=True)).name == "tool"
        await job.reaches("SUCCEEDED")
    assert len(mail.received) == 1


async def test_full_step_store_holds_before_the_model(folder, style, mail):
    agent = Agent(style, lambda _, words: mail.send(words), padding=200_000)

    async def handler(run):
        await agent.run()
        fail_first(run)

    node = sidecars.one(folder, limits_step_bytes_max=100_000)
    async with running(node) as address, triggered(address, style.handler(handler)) as job:
        assert "has no stored response" in (await job.doubt()).error
    assert (len(agent.asked), len(mail.received)) == (2, 1)


async def test_approved_tool_waits_for_the_resume(address, start, style, mail):
    agent = Agent(style, as_tool(style, style.effect(lambda _, words: mail.send(words), name="pay", approval=True)))

    async def handler(run):
        await agent.run()

    async with start(handler) as job:
        await asked(job)
        switch = await job.client.set_switch("pause", "a deploy", job=job.name)
        (shown,) = await approve_all(job)
        assert "paused" in await command("explain", job.name, address=address)
        assert mail.received == []
        await job.client.clear_switch(switch.switch_id, "deployed")
        await job.reaches("SUCCEEDED")
    assert (len(agent.asked), mail.received) == (2, [shown["words"]])
