"""The base class for the products that ``bench.jobs`` compares: their processes, their notes and their resource use."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from bench.programs import work
from sidecar.dev.processes import Process, describe_exit

ROOT = Path(__file__).resolve().parent.parent
WORKERS: Sequence[str] = ("w1", "w2", "w3")
READY_S = 60.0
STOP_S = 5.0
POLL_S = 0.25


class NotMeasured(Exception):
    """A product cannot be measured. The message gives the reason."""


class Scheduler(ABC):
    """A product that runs scheduled jobs on worker processes, and keeps its files in its own directory."""

    name: str
    program: str  # the module that the workers run
    # The seconds that the product needs to take in a plan and come to rest: a fixed part, and a part for each job.
    lead_s = 2.0
    lead_per_job_s = 0.0

    def __init__(self, folder: Path, workers: Sequence[str] = WORKERS, python: str = sys.executable) -> None:
        self.folder = folder
        self.worker_names = workers
        self.python = python
        self.workers: dict[str, Process] = {}
        self.servers: list[Process] = []
        self.variables: dict[str, str] = {}  # the environment of the product's programs
        self.server_version = ""

    @abstractmethod
    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        """Start the servers and the workers, and register their shutdown with ``cleanup``."""

    @abstractmethod
    async def define(self, due_s: Mapping[str, int]) -> None:
        """Define a daily job for each name, first due at the given Unix time. Call this once."""

    def process(self, name: str, command: Sequence[object], **variables: str) -> Process:
        environment = {work.FOLDER: str(self.folder), work.WORKER: name, **self.variables, **variables}
        log = self.folder / f"{name}.log"
        return Process(name, [str(word) for word in command], environment, log, lambda _: None, ROOT)

    async def start_server(self, cleanup: contextlib.AsyncExitStack, name: str, *command: object) -> None:
        self.servers.append(server := self.process(name, command))
        cleanup.push_async_callback(server.stop, STOP_S)
        await server.start()

    async def launch_worker(
        self, cleanup: contextlib.AsyncExitStack, name: str, *command: object, **variables: str
    ) -> None:
        """Start a worker without waiting for it. The default command runs the product's program."""
        worker = self.process(name, command or [self.python, "-m", self.program, "work"], **variables)
        self.workers[name] = worker
        cleanup.push_async_callback(worker.kill)
        await worker.start()

    async def start_worker(self, cleanup: contextlib.AsyncExitStack, name: str, **variables: str) -> None:
        """Start a worker, and wait until it is ready."""
        await self.launch_worker(cleanup, name, **variables)
        await self.wait_until_ready(name)

    async def wait_until_ready(self, name: str, within_s: float = READY_S) -> None:
        if not await self.wait_for(lambda: name in self.notes("ready", name), within_s):
            raise NotMeasured(f"{name} was not ready within {within_s:.0f} s")

    async def wait_for(self, condition: Callable[[], bool], within_s: float) -> bool:
        """Return whether the condition became true in time. Raise ``NotMeasured`` if a process exits."""
        deadline = time.monotonic() + within_s
        while True:
            self.require_running()
            if (met := condition()) or time.monotonic() > deadline:
                return met
            await asyncio.sleep(POLL_S)

    def require_running(self) -> None:
        """Raise ``NotMeasured`` if a process has exited unasked, which invalidates the measurement."""
        for process in (*self.servers, *self.workers.values()):
            if not process.running and not process.killed:
                raise NotMeasured(describe_exit(process))

    def notes(self, kind: str, worker: str = "*") -> dict[str, list[Any]]:
        """Return the values that the workers have noted for each name."""
        found: dict[str, list[Any]] = {}
        for file in self.folder.glob(f"{worker}.notes"):
            *complete, _ = file.read_text().split("\n")
            for its_kind, name, value in map(json.loads, complete):
                if its_kind == kind:
                    found.setdefault(name, []).append(value)
        return found

    def cpu_s(self) -> float:
        """Return the CPU time of all servers and workers so far, including that of their children."""
        return sum(self._read_all(lambda process: sum(process.cpu_times()[:4])))

    def memory_mb(self) -> float:
        """Return the proportional set size of all processes, in which a shared page counts once."""
        return sum(self._read_all(lambda process: process.memory_full_info().pss)) / 1e6

    def _read_all(self, read: Callable[[psutil.Process], float]) -> Iterator[float]:
        self.require_running()
        for parent in [psutil.Process(each.pid) for each in (*self.servers, *self.workers.values())]:
            for process in (parent, *parent.children(recursive=True)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    yield read(process)


@contextlib.asynccontextmanager
async def run_scheduler(scheduler: Scheduler) -> AsyncIterator[None]:
    """Run the product during the ``with`` block. On exit, stop its workers before its servers."""
    async with contextlib.AsyncExitStack() as cleanup:
        await scheduler.start(cleanup)
        yield
