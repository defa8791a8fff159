"""A replica that sends three emails in each run: ``python -m tests.client.runs.replica FORM ADDRESS JOB URL``."""

import asyncio
import contextlib
import logging
import signal
import sys
import urllib.request

import tenure
from tenure._runs import worker
from tenure._runs.begun_effects import DefaultTimeout


def main(form, address, job, url):
    def post(to):
        urllib.request.urlopen(f"{url}/{to}", b"", timeout=60).close()

    send = tenure.effect(post, name="send")

    @tenure.effect(name="send")
    async def send_async(to):
        await asyncio.to_thread(post, to)

    def handle(run):
        for to in ("ann", "bob", "cy"):
            with contextlib.suppress(Exception):
                send(to)

    async def handle_async(run):
        for to in ("ann", "bob", "cy"):
            with contextlib.suppress(Exception):
                await send_async(to)

    async def serve_application():
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        async with agent.lifespan():
            await stop.wait()

    agent = tenure.Agent("mailer", address)
    agent.job(job)(handle_async)
    if form == "sync":
        with tenure.connect_sync(address) as client:
            client.job(job)(handle)
            client.work()
    elif form == "lifespan":
        asyncio.run(serve_application())
    elif form == "overdue":
        worker.CANCEL_TIMEOUT_S = 0
        agent.run(finish_timeout=DefaultTimeout(0))
    elif form == "explicit":
        agent.run(finish_timeout=0)
    else:
        agent.run()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, stream=sys.stdout)
    main(*sys.argv[1:])
