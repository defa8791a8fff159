"""A replica that sends three emails in each run: ``python -m tests.client.jobs.replica FORM ADDRESS JOB URL``."""

import asyncio
import contextlib
import itertools
import logging
import signal
import sys
import threading
import urllib.request
from types import SimpleNamespace

import tenure
from tenure._base.runtime.host_process import exit_hook
from tenure._jobs import effect_durations
from tenure._session.serving import serving
from tenure._session.serving.serving import DefaultTimeout

AT_ONCE = 15  # the longest finish_timeout that hands over without a wait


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
        async with agent.lifespan(finish_timeout=AT_ONCE):
            await stop.wait()

    agent = tenure.Agent("mailer", address)
    agent.job(job)(handle if form in ("daemon with a plain handler", "daemon beside a thread") else handle_async)
    if form == "sync":
        with tenure.connect_sync(address) as client:
            client.job(job)(handle)
            client.work(finish_timeout=AT_ONCE)
    elif form == "lifespan":
        asyncio.run(serve_application())
    elif form == "overdue":
        serving.CANCEL_TIMEOUT_S = 0
        agent.run(finish_timeout=DefaultTimeout(0))
    elif form.startswith("slow"):  # Each email seems to take 40 seconds.
        effect_durations.time = SimpleNamespace(monotonic=itertools.count(step=40).__next__)
        agent.run(**{"slow": {}, "slow, 41 s": {"finish_timeout": 41}, "slow, 600 s": {"finish_timeout": 600}}[form])
    elif form == "explicit":
        agent.run(finish_timeout=0)
    elif form.startswith("daemon"):
        serve_in_daemon(agent, form)
    else:
        agent.run(**{"async": {"finish_timeout": AT_ONCE}, "unlimited": {"finish_timeout": None}, "default": {}}[form])


def serve_in_daemon(agent, form):
    """Serve until standard input is closed. A leader runs too."""

    @agent.leader(f"leader-{sys.argv[3]}")
    def lead(lease):
        print("the leader has started", flush=True)
        lease.wait_cancelled(600)
        print("the leader has cleaned up", flush=True)

    def outlast_main_thread():
        threading.main_thread().join()
        print("the main thread has ended", flush=True)
        sys.stdin.read()

    def end_during_the_wait(_seconds):
        is_waiting.set()
        short.join()

    is_waiting = threading.Event()
    short = threading.Thread(target=is_waiting.wait)
    threading.Thread(target=agent.run, daemon=True).start()
    sys.stdin.readline()
    if form == "daemon beside a thread":
        exit_hook.THREADS_WAIT_S = 0
        threading.Thread(target=outlast_main_thread).start()
    elif "short thread" in form:
        clock = itertools.chain([0, 0], itertools.repeat(AT_ONCE if "late" in form else 0))
        exit_hook.time = SimpleNamespace(monotonic=clock.__next__, sleep=end_during_the_wait)
        short.start()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, stream=sys.stdout)
    main(*sys.argv[1:])
