"""The servers of DBOS, Celery and Temporal for ``bench.jobs``. Each has its default settings, and listens on loopback.

Their Python packages are in a separate environment, which only the programs in ``bench.programs`` use.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from abc import abstractmethod
from collections.abc import Mapping
from pathlib import Path

from bench.clusters import find_redis
from bench.programs import work
from bench.schedulers import READY_S, ROOT, NotMeasured, Scheduler
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import last_error

HOST = "127.0.0.1"
COMMAND_S = 300.0
AS_POSTGRES = ("/usr/bin/setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=keep")


class NotInstalled(NotMeasured):
    """A product is skipped, because a part of it is missing."""


class Peer(Scheduler):
    package: str

    @abstractmethod
    async def start_servers(self, cleanup: contextlib.AsyncExitStack) -> str:
        """Start the servers, wait until they respond, and return the address for the programs."""

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        await require_package(self.python, self.package)
        self.variables[work.ADDRESS] = await self.start_servers(cleanup)
        for worker in self.worker_names:
            await self.start_worker(cleanup, worker)

    async def define(self, due_s: Mapping[str, int]) -> None:
        (self.folder / work.PLAN).write_text(json.dumps(due_s))
        await self.load_plan()
        (self.folder / work.DEFINED).touch()

    async def load_plan(self) -> None:
        await self.run(self.python, "-m", self.program, "define")

    async def run(self, *command: object) -> str:
        """Run a command to its end, and return its output. Raise ``NotMeasured`` if it fails."""
        environment = {**os.environ, work.FOLDER: str(self.folder), **self.variables}
        child = await asyncio.create_subprocess_exec(
            *map(str, command), stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment, cwd=ROOT
        )
        try:
            output, errors = await asyncio.wait_for(child.communicate(), COMMAND_S)
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()
        if child.returncode:
            raise NotMeasured(f"{command[0]} failed: {last_error(errors.decode(errors='replace'))}")
        return output.decode().strip()

    async def wait_for_output(self, expected: str, *command: object) -> None:
        """Repeat a command until it succeeds, and its output matches the regular expression ``expected``."""
        deadline = asyncio.get_running_loop().time() + READY_S
        while asyncio.get_running_loop().time() < deadline:
            self.require_running()
            with contextlib.suppress(NotMeasured):
                if re.match(expected, await self.run(*command)):
                    return
            await asyncio.sleep(0.1)
        raise NotMeasured(f"{' '.join(map(str, command))} did not print {expected!r} within {READY_S:.0f} s")

    async def read_version(self, server: str, program: object, pattern: str) -> None:
        found = re.search(pattern, await self.run(program, "--version"))
        self.server_version = f"{server} {found[1] if found else '(version unknown)'}"


class Dbos(Peer):
    name = "DBOS"
    package = "dbos"
    program = "bench.programs.on_dbos"
    lead_s = 5.0
    lead_per_job_s = 0.006
    standby = False

    async def start_servers(self, cleanup: contextlib.AsyncExitStack) -> str:
        programs = find_postgres()
        user = []
        await self.read_version("Postgres", programs / "postgres", r"\) ([\d.]+)")
        if os.getuid() == 0:  # Postgres refuses to run as root
            shutil.chown(self.folder, "postgres")
            user = list(AS_POSTGRES)

        async def serve(name: str, port: int, *options: str) -> None:
            where = ("-D", self.folder / name, "-h", HOST, "-p", port, "-k", "")
            await self.start_server(cleanup, name, *user, programs / "postgres", *where, *options)

        port, standby_port = free_ports(2)
        url = f"postgresql://bench@{HOST}:{port}/postgres"
        query = (programs / "psql", url, "-XAtc")
        await self.run(*user, programs / "initdb", "-D", self.folder / "primary", "-A", "trust", "-U", "bench", "-N")
        await serve("primary", port, *(["--synchronous_standby_names=*"] if self.standby else []))
        await self.wait_for_output("on$", *query, "SHOW synchronous_commit")
        if self.standby:
            copy = ("-d", url, "-D", self.folder / "standby", "--write-recovery-conf", "--checkpoint=fast")
            await self.run(*user, programs / "pg_basebackup", *copy)
            await serve("standby", standby_port)
            await self.wait_for_output(r"streaming\|sync$", *query, "SELECT state, sync_state FROM pg_stat_replication")
        return url


class DbosWithStandby(Dbos):
    name = "DBOS, synchronous standby"
    standby = True


class Celery(Peer):
    name = "Celery beat"
    package = "celery"
    program = "bench.programs.on_celery"
    lead_s = 4.0
    lead_per_job_s = 0.002

    async def start_servers(self, cleanup: contextlib.AsyncExitStack) -> str:
        program = find_redis()
        (port,) = free_ports(1)
        self._cleanup = cleanup
        await self.read_version("Valkey" if "valkey" in program else "Redis", program, r"v=([\d.]+)")
        await self.start_server(cleanup, "redis", program, "--bind", HOST, "--port", port, "--dir", self.folder)
        await self.wait_for_output(
            "True", self.python, "-c", f"import redis; print(redis.Redis({HOST!r}, {port}).ping())"
        )
        return f"redis://{HOST}:{port}/0"

    async def load_plan(self) -> None:
        await self.start_server(self._cleanup, "beat", self.python, "-m", self.program, "beat")
        await self.wait_until_ready("beat")


class Temporal(Peer):
    name = "Temporal (development server)"
    package = "temporalio"
    program = "bench.programs.on_temporal"
    lead_s = 4.0
    lead_per_job_s = 0.04
    heartbeat_s = 0

    async def start_servers(self, cleanup: contextlib.AsyncExitStack) -> str:
        program = shutil.which("temporal", path=Path(sys.prefix, "bin")) or shutil.which("temporal")
        if not program:
            raise NotInstalled("the temporal command is missing: make bench-jobs installs it")
        await self.read_version("server", program, r"Server ([\d.]+)")
        self.variables[work.OPTION] = str(self.heartbeat_s)
        (port,) = free_ports(1)
        options = ("--headless", "--ip", HOST, "--port", port)
        await self.start_server(cleanup, "temporal", program, "server", "start-dev", *options)
        await self.wait_for_output("", program, "workflow", "count", "--address", f"{HOST}:{port}")
        return f"{HOST}:{port}"


class TemporalWithHeartbeat(Temporal):
    heartbeat_s = 5
    name = f"Temporal (development server), heartbeat timeout {heartbeat_s} s"


async def require_package(python: str, package: str) -> None:
    with contextlib.suppress(OSError):
        code = f"import importlib.metadata as m; m.version({package!r})"
        child = await asyncio.create_subprocess_exec(python, "-c", code, stderr=subprocess.DEVNULL)
        if await child.wait() == 0:
            return
    raise NotInstalled(f"{python} has no {package}: make bench-jobs installs it")


def find_postgres() -> Path:
    """Return the directory of Postgres's programs."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if found := shutil.which("initdb") or (debian and debian[-1]):
        return Path(found).resolve().parent
    raise NotInstalled("Postgres is not installed: apt-get install postgresql")
