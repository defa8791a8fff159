"""The guide's example of best-effort sending, with receivers that fail."""

import pytest
import tenure

from tests.docs.page import block

AGENT = """
agent = tenure.Agent("hooks")
agent.job({name!r}, owner="a", runbook_url="https://wiki.example/a")(notify_all)
agent.run()
"""


@pytest.mark.parametrize("is_killed", [False, True])
async def test_failing_receivers_stop_no_other(replicas, receiver, address, is_killed):
    name = f"notify-{int(is_killed)}"
    example = block("guide/steps-and-effects.md", "def notify_all")
    replicas.write("hooks.py", example + AGENT.format(name=name))
    receiver.statuses = {"/gone": 404, "/broken": 500, "/last": 500}
    paths = ["/first", "/gone", "/broken", "/slow", "/last"]
    receiver.block("/slow")
    async with tenure.connect(address) as client:
        await client.apply_job(name, owner="a", runbook_url="https://wiki.example/a")
        occurrence = await client.trigger_job(name, payload=[receiver.url + each for each in paths])
        replica = replicas.python("hooks.py")
        receiver.wait_for("/slow")
        if is_killed:
            replica.kill()
            replica = replicas.python("hooks.py")
        receiver.release("/slow")
        await client.wait_for_result(occurrence, timeout=60)
    # A step that has failed or was interrupted runs again.
    assert list(map(receiver.count, paths)) == [1, *[1 + is_killed] * 3, 1]
    assert replica.output.count("skipped http") == 3
