"""Agents that die and freeze at the steps that a test has planned.

The plan is a folder. Each file in ``planned`` names an effect, a step and a signal. The first agent to get there
takes it and sends itself the signal. A frozen agent goes on only when another has finished the effect.
"""

import math
import os
import signal
import subprocess
import sys
import traceback
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path

from tenure import Agent

from tests.support.waiting import wait_until

# How often each step meets each signal.
ROUNDS = int(os.environ.get("ROUNDS", "1"))
# Each job can keep one agent frozen, so there are more agents than jobs.
JOBS = [f"job-{number}" for number in range(4)]
AGENTS = 7
JOB = {"owner": "tests", "runbook_url": "https://example.org/", "attempts_max": 100}
JOB |= {"retry_initial": 0.05, "retry_max": 0.1, "history_count": 1_000}
SIGNALS = (signal.SIGKILL, signal.SIGSTOP)


def campaign(client, address, plan, program, server, steps, effects, over=lambda: True):
    """Triggers one run for each effect, and returns when all have succeeded and every fault has happened."""
    for folder in ("planned", "frozen", "finished"):
        (plan / folder).mkdir()
    faults = list(product(steps, SIGNALS)) * ROUNDS
    assert len(faults) <= effects
    for place, (step, fault) in enumerate(faults):
        (plan / f"planned/{place * effects // len(faults)} {step} {fault.name}").touch()
    for job in JOBS:
        client.apply_job(job, overlap_policy="buffer_all", buffer_max=effects, **JOB)
    for number in range(effects):
        client.trigger_job(JOBS[number * len(JOBS) // effects], payload=str(number))

    def ended():
        assert agents.poll() is None, "an agent ended by itself"
        if os.listdir(plan / "planned") or os.listdir(plan / "frozen") or len(os.listdir(plan / "finished")) < effects:
            return False
        states = [each.state for job in JOBS for each in client.occurrences(job, limit=effects)]
        return states == ["succeeded"] * effects and over()

    command = [sys.executable, "-W", "ignore", "-m", f"tests.databases.{program}"]
    environment = os.environ | {"TENURE_ADDRESS": address, "SERVER": server, "PLAN": str(plan)}
    with subprocess.Popen(command, env=environment, cwd=Path(__file__).parents[2], process_group=0) as agents:
        try:
            wait_until(ended, 240 + 60 * ROUNDS, f"the plan in {plan}")
        finally:
            os.killpg(agents.pid, signal.SIGKILL)


@contextmanager
def effect(number, part="write"):
    """In an agent: gives the function to call at each step of this effect."""
    plan = Path(os.environ["PLAN"])
    frozen = plan / f"frozen/{os.getpid()} {number}-{part}"

    def step(name):
        for fault in SIGNALS:
            with suppress(FileNotFoundError):
                (plan / f"planned/{number} {name} {fault.name}").rename(frozen)
                signal.raise_signal(fault)

    try:
        yield step
        (plan / f"finished/{number}-{part}").touch()
    finally:
        frozen.unlink(missing_ok=True)


def serve(work):
    """The main function of a program: keeps agents running in ``work(agent)``. A fork saves their imports."""
    plan = Path(os.environ["PLAN"])
    test = os.getppid()

    def start():
        if pid := os.fork():
            return pid
        try:
            work(Agent(f"agent-{os.getpid()}", ttl_ms=2_000))
        finally:
            traceback.print_exc()
            os._exit(1)

    def look_after():
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid:
            assert os.waitstatus_to_exitcode(status) == -signal.SIGKILL
            running[running.index(pid)] = start()
        for frozen in (plan / "frozen").iterdir():
            pid, name = frozen.name.split()
            if int(pid) not in running:
                frozen.unlink()
            elif (plan / "finished" / name).exists():
                os.kill(int(pid), signal.SIGCONT)
        return os.getppid() != test

    running = [start() for _ in range(AGENTS)]
    wait_until(look_after, math.inf)
    for pid in running:
        os.kill(pid, signal.SIGKILL)
