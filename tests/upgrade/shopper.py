"""A worker like biller.py, whose jobs depend on what release 0.5.0 began to store.

The "second" version would act differently without the journal, the changes to a loop's state, or the recorded requests.
"""

import asyncio
import dataclasses
import functools
import json
import os
import sys
from pathlib import Path

import httpx2
import tenure
import tenure.metering

try:
    from tenure._base.runtime.drivers import IN_LOOP
    from tenure._models.loops.loop import Framework, Loop
    from tenure._models.loops.tools import Kind
except ModuleNotFoundError:  # the paths of release 0.5.0
    from tenure._extensions.loops.loop import Framework, Loop
    from tenure._extensions.loops.tools import Kind
    from tenure._replay.drivers import IN_LOOP

VERSION = sys.argv[-1]
# Release 0.9.0 has today's rules only with this option.
OPTIONS = {"strict": True} if tenure.__version__ == "0.9.0" else {}


def report(what: str) -> None:
    print(what, flush=True)


@tenure.step
async def stop_halfway() -> None:
    if VERSION == "first":
        raise tenure.Permanent("the second version continues here")


@tenure.effect
async def post(text: str) -> None:
    report(text)


@tenure.step
async def look_up() -> str:
    if VERSION == "first":
        raise LookupError("sold_out")
    return "in_stock"


async def journal(run: tenure.Run) -> None:
    try:
        answer = await look_up()
    except LookupError as error:
        answer = str(error)
    await post(f"told-{answer}")
    await stop_halfway()
    await post(f"closed-{answer}")


@dataclasses.dataclass
class Cart:
    items: list[str]
    total: int = 0


async def loop_state(run: tenure.Run) -> None:
    cart = Cart(["bag"])

    async def ask() -> str:
        report("turn")
        return VERSION

    async def add(item: str) -> None:
        report("add")
        cart.items.append(item)
        cart.total += 5

    loop = Loop.start(Framework(), "shop", ["hello"], cart, None, state={"deps": cart})
    with loop.watching():
        for kind in (Kind.STEP, Kind.EFFECT):
            item = await loop.turn(IN_LOOP, ask, "Help.")
            await loop.tool(IN_LOOP, 0, "add", {"item": item}, kind, functools.partial(add, item), repr)
    await stop_halfway()
    await post(f"cart-{'-'.join(cart.items)}-{cart.total}")


def respond(request: httpx2.Request) -> httpx2.Response:
    report("request")
    body = json.dumps({"choices": [{"text": f"<{VERSION}>", "finish_reason": "stop"}]})
    if json.loads(request.content)["stream"]:
        body = f"data: {body}\n\ndata: [DONE]\n\n"
    return httpx2.Response(200, stream=httpx2.ByteStream(body.encode()))


async def requests(run: tenure.Run) -> None:
    messages = [{"role": "system", "content": "Help."}, {"role": "user", "content": "hello"}]
    answers = []
    async with tenure.metering.async_client(record=True, transport=httpx2.MockTransport(respond)) as http:
        for stream in (False, True):
            body = {"model": "local", "stream": stream, "messages": messages}
            response = await http.post("http://model.invalid/v1/chat/completions", json=body)
            answers.append(response.text.partition("<")[2].partition(">")[0])
    await stop_halfway()
    await post(f"answers-{'-'.join(answers)}")


async def main() -> None:
    async with tenure.connect(sys.argv[1], **OPTIONS) as client:
        for handler in (journal, loop_state, requests):
            client.job(handler.__name__)(handler)
        await client.work()


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    asyncio.run(main())
