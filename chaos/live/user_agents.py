"""Runs the user's own agent next to each sidecar, under the scenario's faults, and collects its recorded effects."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

import grpc.aio
import msgspec
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, job_pb2, job_pb2_grpc, lease_pb2, session_pb2, session_pb2_grpc

from chaos.live.requests import Access
from sidecar.dev.effects import Effect, Effects
from sidecar.dev.errors import DevError
from sidecar.dev.jobs import definitions_of
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process
from sidecar.files.errors import FileError

POLL_S = 0.1
CALL_S = 1.0
COMMAND_S = 120.0


class Program(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ``agent`` section of a scenario.

    The values can contain placeholders. ``{folder}`` is a directory that is removed after the run, and ``{port}`` is a
    free port. In ``command``, ``{name}`` is the name of the agent and ``{node}`` is the name of its node.
    """

    command: str  # starts the agent, without a shell; `python` is the interpreter that runs this suite
    jobs: str  # the path of a job file, in the format of `tenure job apply`
    effects: str | tuple[str, ...]  # the files in which the agents record their effects; see sidecar/dev/effects.py
    beside: str = ""  # a command for a service that the agents need; faults never target it
    before: str = ""  # a command that prepares the cluster, for example by creating budgets
    # A command that runs at the end, with a sidecar at {address}. If it fails, its last output line becomes a finding.
    check: str = ""


class UserAgents:
    """Runs the commands of a ``Program``, and reads the effects that its agents record."""

    def __init__(self, program: Program, folder: Path, access: Access) -> None:
        """Load the job file and open the effect files. Raise ``DevError`` if one of them is invalid.

        ``folder`` must exist until the run ends.
        """
        self._program = program
        self._access = access
        self._placeholders = {"folder": str(folder.absolute()), "port": str(free_ports(1)[0])}
        self._log = folder
        try:
            self.definitions = definitions_of(Path(self._expand(program.jobs)), access.tenant)
        except FileError as error:
            raise DevError(str(error)) from None
        files = [program.effects] if isinstance(program.effects, str) else program.effects
        self._effects = [Effects(Path(self._expand(file))) for file in files]
        self.effects()  # skip the effects that an earlier run left in the files
        self.running_jobs: Mapping[str, str] = {}  # the job that each node's agent is running now, by node

    def effects(self) -> list[Effect]:
        """Read the new effects from the effect files. Raise ``DevError`` for a malformed line."""
        return [effect for file in self._effects for effect in file.read_new()]

    async def prepare(self, address: str) -> None:
        """Wait until the cluster has raised its feature level, then run the ``before`` command.

        Raise ``DevError`` on failure.
        """
        self._placeholders["address"] = address
        if not self._program.before:
            return
        async with self._access.channel(address) as channel:
            get_status = cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus
            for _ in range(round(COMMAND_S / POLL_S)):
                if not (await get_status(cluster_pb2.GetStatusRequest(), timeout=COMMAND_S)).HasField(
                    "next_feature_level"
                ):
                    break
                await asyncio.sleep(POLL_S)
        variables = {"TENURE_ADDRESS": address, "TENURE_TENANT": self._access.tenant}
        passed, output = await self._run_command("before", self._program.before, variables)
        if not passed:
            raise DevError(f"{self._program.before!r} failed: {output}")

    async def check(self) -> tuple[bool, str]:
        """Run the ``check`` command. Return whether it passed, and the last line of its output."""
        return await self._run_command("check", self._program.check, {}) if self._program.check else (True, "")

    async def _run_command(self, name: str, command: str, variables: Mapping[str, str]) -> tuple[bool, str]:
        exited = asyncio.Event()
        process = self._process(name, command, {}, variables, lambda _: exited.set())
        await process.start()
        try:
            await asyncio.wait_for(exited.wait(), COMMAND_S)
        except TimeoutError:
            return False, f"the command did not finish within {COMMAND_S:g} s"
        finally:
            await process.kill()
        return process.exit_status == 0, process.log_tail(1).strip() or f"exit status {process.exit_status}"

    def agent(self, name: str, node: str, address: str, on_exit: Callable[[Process], None]) -> Process:
        """Create the process for one agent, without starting it."""
        variables = {"TENURE_ADDRESS": address, "TENURE_TENANT": self._access.tenant}
        return self._process(name, self._program.command, {"name": name, "node": node}, variables, on_exit)

    def service(self, on_exit: Callable[[Process], None]) -> Process | None:
        return self._process("beside", self._program.beside, {}, {}, on_exit) if self._program.beside else None

    def _process(
        self,
        name: str,
        command: str,
        placeholders: Mapping[str, str],
        variables: Mapping[str, str],
        on_exit: Callable[[Process], None],
    ) -> Process:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
        own = {name: value for name, value in os.environ.items() if name.startswith("TENURE_")}
        environment = {**own, "PATH": path, "PYTHONUNBUFFERED": "1", **variables}
        program, *arguments = shlex.split(self._expand(command, placeholders))
        found = shutil.which(program, path=path)
        if found is None:
            raise DevError(f"cannot run {command!r}: the executable {program!r} was not found")
        return Process(name, [found, *arguments], environment, self._log / f"{name}.log", on_exit)

    def _expand(self, text: str, more: Mapping[str, str] | None = None) -> str:
        for word, value in {**self._placeholders, **(more or {})}.items():
            text = text.replace(f"{{{word}}}", value)
        return text

    async def follow(self, addresses: list[str]) -> None:
        """Keep ``running_jobs`` up to date by polling the cluster. Switch to the next node when a call fails."""
        while True:
            for address in addresses:
                try:
                    async with self._access.channel(address) as channel:
                        while True:
                            self.running_jobs = await self._read_running_jobs(channel)
                            await asyncio.sleep(POLL_S)
                except grpc.aio.AioRpcError:
                    await asyncio.sleep(POLL_S)

    async def _read_running_jobs(self, channel: grpc.aio.Channel) -> dict[str, str]:
        tenant = self._access.tenant
        local = lease_pb2.CONSISTENCY_LOCAL
        listed = session_pb2.ListSessionsRequest(tenant=tenant, page_size=1_000)
        sessions = await session_pb2_grpc.SessionServiceStub(channel).ListSessions(listed, timeout=CALL_S)
        nodes = {session.session_id: session.node_id for session in sessions.sessions}
        jobs = job_pb2_grpc.JobServiceStub(channel)
        found = {}
        for each in self.definitions:
            wanted = job_pb2.GetJobRequest(tenant=tenant, name=each.name, consistency=local)
            for run in (await jobs.GetJob(wanted, timeout=CALL_S)).job.runs:
                found[nodes.get(run.session_id, "")] = each.name
        return found
