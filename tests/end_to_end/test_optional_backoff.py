"""Bad payloads hold up valid work, until an operator follows the advice and turns ``replica_backoff`` off."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest
import tenure

from tests.cli.shell import Shell
from tests.client.sidecar_helpers import working
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

JOB = {"owner": "team", "runbook_url": "https://runbooks.test/job"}
REMEDIES = ("Permanent", "spare slot", "replica_backoff")


async def test_advised_option_releases_the_valid_work():
    is_busy = asyncio.Event()
    may_finish = asyncio.Event()

    async def handle(run):
        if run.job == "task-export":
            is_busy.set()
            await may_finish.wait()
        elif run.payload == b"bad":
            raise ValueError("cannot parse the payload")
        return "done"

    with sidecars.running_sync() as sidecar:
        shell = Shell(sidecar.address, "default")

        def apply(**keys):
            # Status reports a wait after half of the starting deadline.
            job = JOB | {"name": "task-import", "schedule": "manual", "starting_deadline": "2s"}
            file = json.dumps({"jobs": [job | {"retry": {"initial": "1ms"}} | keys]})
            return asyncio.to_thread(shell.tenure, f"job apply -f - <<'END'\n{file}\nEND")

        async def names_remedies(command):
            output = await asyncio.to_thread(shell.paste, f"tenure {command} --address {sidecar.address} || true")
            return all(remedy in output.unwrapped for remedy in REMEDIES)

        async with AsyncExitStack() as stack:
            for agent in ("one", "two"):
                client = await stack.enter_async_context(tenure.connect(sidecar.address, agent=agent))
                client.job("task-*")(handle)
                await stack.enter_async_context(working(client))
            stack.callback(may_finish.set)
            await apply()
            await client.apply_job("task-export", **JOB)
            await client.trigger_job("task-export")
            await eventually(is_busy.is_set)
            for payload in (*["bad"] * 10, "valid"):
                valid = await client.trigger_job("task-import", payload=payload)

            await eventually(lambda: names_remedies("status"))
            await eventually(lambda: names_remedies("explain task-import"))
            await apply(replica_backoff=False)
            assert await client.wait_for_result(valid, timeout=30) == "done"
            assert "replica_backoff: false" in (await asyncio.to_thread(shell.tenure, "job export")).text
