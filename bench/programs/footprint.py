"""Leads once, or makes model turns, and prints what that has cost as JSON. It imports nothing else of the project."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path

import tenure

WARM_UP_TURNS = 3
TURNS = 100

agent = tenure.Agent("footprint")
figures: dict[str, float] = {}


def lead() -> None:
    @agent.leader("footprint")
    def leader(lease: tenure.SyncLease) -> None:
        figures["CPU until it leads, ms"] = time.process_time() * 1_000
        import psutil

        figures["memory, MB"] = psutil.Process().memory_info().rss / 1e6
        os.kill(os.getpid(), signal.SIGTERM)
        lease.wait_cancelled(None)

    agent.run()
    # A public module that only re-exports is listed as the module with its code, so find the files by name.
    paths = [Path(tenure.__file__).parents[1] / name.replace(".", "/") for name in sys.modules if name[:6] == "tenure"]
    files = [path / "__init__.py" if path.is_dir() else path.with_suffix(".py") for path in paths]
    lines = {file: file.read_bytes().count(b"\n") for file in files}
    written = [count for file, count in lines.items() if file.parent.name != "v1"]
    figures.update({"modules": len(written), "lines": sum(written), "lines with the stubs": sum(lines.values())})


def converse() -> None:
    job = f"turns-{os.getpid()}"

    @tenure.step
    async def ask(conversation: list[str]) -> str:
        return f"{len(conversation):3} " * 500

    @agent.job(job)
    async def turns(run: tenure.Run) -> None:
        conversation: list[str] = []
        times = []
        for _ in range(WARM_UP_TURNS + TURNS):
            times.append(time.process_time())
            conversation.append(await ask(conversation))
        figures["CPU for a model turn, µs"] = (time.process_time() - times[WARM_UP_TURNS]) / TURNS * 1e6
        os.kill(os.getpid(), signal.SIGTERM)

    with tenure.connect_sync() as client:
        client.apply_job(job, schedule="manual", owner="bench", runbook_url="https://wiki.example/bench")
        client.trigger_job(job)
    agent.run()


if __name__ == "__main__":
    {"lead": lead, "converse": converse}[sys.argv[1]]()
    print(json.dumps(figures))
