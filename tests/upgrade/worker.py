"""A worker with one slot that a test drives through its standard input. It reports on standard output, in JSON lines.

It runs as a file, with the client of the release in its path. Each run reports its attempt and a key, then executes
one command per line. Every release has ``return`` and ``fail``; the others need the client method that they call.
"""

import asyncio
import json
import os
import sys
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

import tenure


@dataclass
class Receipt:
    to: str
    day: date


calls: list[str] = []


async def plain(to: str) -> Any:
    calls.append(to)
    return {"to": to}


async def typed(to: str) -> Receipt:
    calls.append(to)
    return Receipt(to, date(2030, 1, 2))


async def late(to: str) -> None:
    calls.append(to)
    raise TimeoutError("the mail server did not answer")


def report(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


async def spend(run: tenure.Run, count: int) -> None:
    """Make up to ``count`` paid calls of 1,000 model tokens each."""
    for _ in range(count):
        async with run.reserve(tokens=1_000) as reserved:
            calls.append("model")
            reserved.settle(tokens=1_000)


async def call(run: tenure.Run, method: str, name: str) -> Any:
    if method == "spend":
        return await spend(run, int(name))
    function: Any = {"plain": plain, "typed": typed, "late": late}[name]
    if method == "effect":
        return await tenure.effect(function)("ann")
    if method == "keyed":
        return await tenure.effect(function, key="to")("ann")
    if method == "step":
        return await tenure.step(function)("ann")
    # Only releases before 0.10.0 have this method.
    return await run.once(name, {"to": "ann"}, function, key="ann" if method == "keyed_once" else None)


async def main() -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)

    async def handle(run: tenure.Run) -> None:
        report(job=run.job, attempt=run.attempt, key=run.key("mail"))
        while (words := (await commands.readline()).decode().split()) != ["return"]:
            if words == ["fail"]:
                raise tenure.Retry("the test asked for another attempt")
            calls.clear()
            try:
                report(result=repr(await call(run, *words)), calls=len(calls))
            except (TimeoutError, tenure.TenureError) as error:
                report(error=type(error).__name__, calls=len(calls))

    async with tenure.connect(sys.argv[1], disconnect_grace_ms=100) as client:
        client.job("mixed-*")(handle)
        await client.work(slots=1)


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    asyncio.run(main())
