"""Calls keep the identities under which a release has stored them, whatever their arguments are."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts import releases
from tests.client.durable.support import triggered
from tests.support import sidecars

pytestmark = pytest.mark.process

SEEDS = 300


def identify(environment):
    command = [sys.executable, "-P", str(Path(__file__).with_name("identifier.py")), str(SEEDS)]
    # In a graph's node, an object without fields counts by its stored form, which can depend on the hash seed.
    output = subprocess.check_output(command, env=os.environ | environment | {"PYTHONHASHSEED": "0"}, timeout=600)
    return [json.loads(line) for line in output.splitlines()]


@pytest.mark.parametrize("release", ["0.7.0", "0.9.0", releases.LATEST])
def test_odd_arguments_keep_their_identities(release):
    released = identify(releases.get(release).environment)
    for ours, theirs in zip(identify({}), released, strict=True):
        # Arguments for which a release has no identity may have one today, if they are rows or marked.
        rejected = {kind: theirs[kind] for kind in ("step", "effect") if isinstance(theirs[kind], list)}
        if theirs["key"][0] == "AttributeError":  # It has read an unset field of an argument beside the key.
            rejected["key"] = theirs["key"]
        assert ours | rejected == theirs

    # The sample has accepted calls, rejected ones, and results that refer to messages.
    assert SEEDS < sum(isinstance(each["step"], str) for each in released) < len(released)
    assert sum("@message-" in str(each["result"]) for each in released) > SEEDS / 10


TOOL = """
import dataclasses, sys, tenure

@dataclasses.dataclass
class Tool:
    name: str

    @tenure.effect
    def execute(self, to):
        print(to, flush=True)
        if to == sys.argv[3]:
            raise TimeoutError

options = {"strict": True} if tenure.__version__ == "0.7.0" else {}
agent = tenure.Agent("tools", sys.argv[1], **options)
agent.job(sys.argv[2])(lambda run: [Tool("mail").execute(to) for to in ("ann", "bob", "cy")])
agent.run()
"""


async def test_reordered_description_keeps_its_record():
    """Release 0.7.0 shows an object's fields before the arguments."""

    async def serve(environment, failing, state):
        command = [sys.executable, "-P", "-c", TOOL, sidecar.address, job.name, failing]
        process = await asyncio.create_subprocess_exec(*command, env=os.environ | environment, stdout=subprocess.PIPE)
        try:
            await job.reaches(state)
        finally:
            process.terminate()
            output, _ = await process.communicate()
        return output.decode().split()

    with sidecars.running_sync() as sidecar:
        async with triggered(sidecar.address, None) as job:
            assert await serve(releases.get("0.7.0").environment, "bob", "UNKNOWN") == ["ann", "bob"]
            assert (await job.settle(happened=False)).detail == '{"name": "mail", "to": "bob"}'
            assert await serve({}, "", "SUCCEEDED") == ["bob", "cy"]
