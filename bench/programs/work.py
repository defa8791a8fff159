"""The work that all programs do, and the files through which they talk to the benchmark.

A worker appends its notes to its own file, so runs are counted without asking the product.
"""

from __future__ import annotations

import json
import os
import statistics
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# Environment variables: the shared directory, the name of this process, the server's address, and one product option.
FOLDER = "BENCH_FOLDER"
WORKER = "BENCH_WORKER"
ADDRESS = "BENCH_ADDRESS"
OPTION = "BENCH_OPTION"
# The jobs that do more than note their start.
LONG = "long"
STEPS = "steps"
STEPS_ASYNC = "steps-async"
PLAN = "plan.json"
DEFINED = "defined"
WARM_UP = 20
TIMED = 200
DAY_S = 86_400

_timing = threading.Lock()


def path(name: str) -> Path:
    return Path(os.environ[FOLDER], name)


def read_plan() -> dict[str, int]:
    """Return the due time of each job, in Unix seconds."""
    plan: dict[str, int] = json.loads(path(PLAN).read_text())
    return plan


def daily_cron(due_s: int) -> str:
    """Return the five-field cron expression, in UTC, for the minute of ``due_s``."""
    due = time.gmtime(due_s)
    return f"{due.tm_min} {due.tm_hour} * * *"


def note(kind: str, name: str, value: object) -> None:
    with path(f"{os.environ[WORKER]}.notes").open("a") as notes:
        notes.write(json.dumps([kind, name, value]) + "\n")


def report_ready(version: str) -> None:
    note("ready", os.environ[WORKER], version)


def match_client(version: str) -> dict[str, Any]:
    """Return the options with which an older Tenure client, from ``--beside``, makes the same checks as today's."""
    return {"strict": True} if version.startswith(("0.7.", "0.8.", "0.9.")) else {}


def do(job: str) -> None:
    """Note the start of a run. The long job then works until its process is killed."""
    note("start", job, time.time())
    if job == LONG:
        time.sleep(DAY_S)


def echo(number: int) -> int:
    return number


async def echo_async(number: int) -> int:
    return number


def time_steps(name: str) -> Iterator[int]:
    """Yield step numbers, then note the median milliseconds of the caller's loop body. Loops never overlap."""
    took_ms = []
    with _timing:
        for number in range(WARM_UP + TIMED):
            began = time.perf_counter()
            yield number
            took_ms.append((time.perf_counter() - began) * 1_000)
    note("step", name, statistics.median(took_ms[WARM_UP:]))
