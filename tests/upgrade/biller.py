"""A worker whose jobs stop halfway in its "first" version, and finish in its "second". It prints each effect.

It runs as a file, with the client of the release in its path.
"""

import asyncio
import inspect
import os
import pickle
import sys
from contextlib import suppress
from pathlib import Path

import tenure

IS_FIRST = sys.argv[-1] == "first"
# Release 0.9.0 has today's rules only with this option.
OPTIONS = {"strict": True} if tenure.__version__ == "0.9.0" else {}
VARIES = {"varies": "text"} if "varies" in inspect.signature(tenure.effect).parameters else {}


def report(what: str) -> None:
    print(what, flush=True)


def stop_halfway() -> None:
    if IS_FIRST:
        raise tenure.Permanent("the second version continues here")


@tenure.step
async def draft() -> str:
    report("draft")
    return "Hello"


@tenure.effect(key="to", **VARIES)
async def mail(to: str, text: str) -> None:
    report(f"mail-{to}")


@tenure.effect
async def post(text: str) -> None:
    report(f"post-{text}")


@tenure.effect(key="order", approval=True)
async def refund(order: str, cents: int) -> None:
    report(f"refund-{order}")


@tenure.effect
async def decline() -> None:
    raise tenure.NotDone("declined")


@tenure.effect(key="room")
async def book(room: int, trip: dict[str, str]) -> None:
    trip["booking"] = "b1"


async def unchanged(run: tenure.Run) -> None:
    text = await draft()
    await asyncio.gather(mail("ann", text), post(text))
    stop_halfway()
    await post("Bye")


async def reworded(run: tenure.Run) -> None:
    await mail("bob", "Hello" if IS_FIRST else "Good morning")
    stop_halfway()
    await mail("cy", "Good morning")


async def shrunk(run: tenure.Run) -> None:
    for to in ("di", "ed") if IS_FIRST else ("ed",):
        await mail(to, "Hello")
        stop_halfway()


async def approved(run: tenure.Run) -> None:
    await mail("flo", "Hello")
    await refund("a1", 500)


async def caught(run: tenure.Run) -> None:
    with suppress(tenure.NotDone):
        await decline()
    await mail("gus", "Hello")
    stop_halfway()


async def repeated(run: tenure.Run) -> None:
    await post("Twice")
    await post("Twice")


async def merged(run: tenure.Run) -> None:
    if IS_FIRST:
        await post("Twice")
        await post("Twice")
    stop_halfway()
    await post("Reworded")


async def booked(run: tenure.Run) -> None:
    trip: dict[str, str] = {}
    await book(7, trip)
    stop_halfway()
    await post(str(trip.get("booking")))


@tenure.step
async def log_in(account: dict[str, str]) -> None:
    account["token"] = "t1"


async def hidden(run: tenure.Run) -> None:
    account: dict[str, str] = {}
    await log_in(account)
    stop_halfway()
    await post(str(account.get("token")))


@tenure.step
async def fail_with(name: str) -> None:
    if IS_FIRST:
        raise getattr(tenure, name)("no")


@tenure.step
async def own_values() -> list[object]:
    report("cost")
    return [tenure.Cost(1, 2), tenure.LeaseHeld("no"), tenure.RecordState.COMPLETED, tenure.SwitchState.UNKNOWN]


@tenure.effect
async def bill(run: tenure.Run, cost: object) -> None:
    report("post-ok")


async def classes(run: tenure.Run) -> None:
    """Tenure's own classes in stored results and errors, and among the arguments that identify an effect."""
    values = await own_values()
    try:
        await fail_with("NotNow")
    except tenure.NotNow:
        await post("NotNow")
    await bill(run, values[0])
    stop_halfway()
    await post("-".join(type(each).__name__ for each in values if type(each) is getattr(tenure, type(each).__name__)))


async def rejected(run: tenure.Run) -> None:
    with suppress(tenure.LeaseHeld):
        await fail_with("LeaseHeld")
        await post("not reached")
    await post("tried")
    stop_halfway()
    await post("later")


async def main() -> None:
    async with tenure.connect(sys.argv[1], **OPTIONS) as client:

        async def keys(run: tenure.Run) -> None:
            # Release 0.9.0 can repeat a later release's call only if that has compared nothing but the arguments.
            @client.idempotent(key=run.key, payload=lambda to: {"to": to})
            async def send(to: str) -> None:
                report(f"key-{to}")

            await send("al")
            stop_halfway()
            await send("bo")
            await post("ended")

        async def pickled(run: tenure.Run) -> None:
            @client.idempotent(key=lambda: "pickled", payload=dict, serializer=pickle)
            async def measure() -> list[object]:
                report("pickle")
                return [tenure.Cost(1, 2), tenure.NotNow("later")]

            values = await measure()
            stop_halfway()
            await post("-".join(type(each).__name__ for each in values))

        handlers = (unchanged, reworded, shrunk, approved, caught, repeated, merged, booked, hidden)
        for handler in (*handlers, keys, classes, pickled, rejected):
            client.job(handler.__name__)(handler)
        await client.work()


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    asyncio.run(main())
