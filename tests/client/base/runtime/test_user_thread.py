"""The threads that plain functions start, and the exit of the process."""

import asyncio
import subprocess
import sys
import threading

import pytest
import tenure.testing

from tests.support.waiting import eventually

STUCK = """
import threading
from tenure._base.runtime.user_thread import UserThread

def send():
    threading.main_thread().join()
    print("daemon:", threading.current_thread().daemon, stuck.daemon)

def handler():
    threading.Thread(target=send).start()
    started.set()
    threading.Event().wait()

started = threading.Event()
stuck = UserThread(handler, "stuck", starts_daemons=False)
stuck.start()
started.wait()
"""


@pytest.mark.process
def test_exit_waits_for_started_thread_but_not_stuck_handler():
    assert subprocess.check_output([sys.executable, "-c", STUCK], text=True, timeout=60) == "daemon: False True\n"


@pytest.mark.parametrize("daemon", [False, True])
def test_threads_inherit_daemon_from_the_serving_thread(daemon):
    agent = tenure.Agent("threads")
    seen = {}
    agent.job("job")(lambda _: seen.update(job=threading.Thread().daemon))
    agent.leader("leader")(lambda _: seen.update(leader=threading.Thread().daemon))

    async def serve():
        async with agent.lifespan():
            await agent.apply_job("job", owner="a", runbook_url="https://example.org")
            await agent.trigger_job("job")
            await eventually(lambda: len(seen) == 2)

    with tenure.testing.cluster():
        serving = threading.Thread(target=asyncio.run, args=(serve(),), daemon=daemon)
        serving.start()
        serving.join()
    assert seen == {"job": daemon, "leader": daemon}
