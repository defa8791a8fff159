"""Faults for the manual's hand-written loop, which runs in a process of any language.

The program gets a `Case` as JSON. Its model asks to notify each recipient in turn, with a new call ID each time. It
asks again after an error or an empty result, and gives up after six calls.
"""

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import subprocess

from tests.client.durable.support import Mail, triggered

WANTED = ["ann", "bob", "ann"]


@dataclasses.dataclass(frozen=True)
class Case:
    results: tuple[str, ...] = ("sent", "sent", "sent")  # what the model receives
    fault: int | str = 200  # the answer to the first write to bob
    tells_model: bool = False  # The tool raises NotDone for a 429.
    catches_all: bool = False  # The step turns every error into text, against the manual's advice.
    killed: str = ""
    deferrals: int = 0
    happened: bool | None = None  # the operator's answer, if there is a hold


SETTLED = ("sent", "Done.", "sent")
CASES = {
    "repeat": Case(),
    "kill in a turn": Case(killed="turn 2"),
    "kill in a write": Case(SETTLED, killed="write bob", happened=True),
    "429 and deferrals": Case(fault=429, deferrals=2),
    "told 429 and deferrals": Case(("sent", "Error: busy", "sent", "sent"), fault=429, tells_model=True, deferrals=2),
    "lost reply, completed": Case(SETTLED, fault="reset", happened=True),
    "lost reply, retry": Case(fault="reset", happened=False),
    "caught lost reply, completed": Case(SETTLED, fault="reset", catches_all=True, happened=True),
    "caught lost reply, retry": Case(fault="reset", catches_all=True, happened=False),
}


@contextlib.contextmanager
def replica(command, address, plan):
    with subprocess.Popen([*command, json.dumps(plan)], env=os.environ | {"TENURE_ADDRESS": address}) as process:
        try:
            yield process
        finally:
            process.kill()


async def check(case, address, command):
    with Mail().serving() as mail:
        mail.faults["bob"] = [case.fault]
        async with triggered(address, None) as job:
            plan = dataclasses.asdict(case) | {"job": job.name, "url": mail.url, "wanted": WANTED}
            if case.killed:
                with replica(command, address, plan) as process:
                    assert await asyncio.to_thread(process.wait, 60) == -signal.SIGKILL
            with replica(command, address, plan | {"killed": ""}):
                if case.happened is not None:
                    doubt = await job.doubt()
                    assert mail.received == ["ann", "bob"], mail.received
                    assert "notify" in doubt.detail and "bob" in doubt.detail
                    if not case.happened:
                        mail.received.pop()  # The server has lost the write with the connection.
                    await job.settle(happened=case.happened)
                ended = await job.reaches("SUCCEEDED")
    assert mail.received == WANTED, mail.received
    assert tuple(json.loads(ended.result)) == case.results, ended.result
    assert ended.attempt > case.deferrals
