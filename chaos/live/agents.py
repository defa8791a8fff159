"""Manages the agent processes of a run: starts them, injects faults into them, and collects their records.

.. code-block:: python

    agents = Agents({"n1": "unix:/run/n1.sock", ...}, Workload(rate_per_s=500), folder, started_us=header.started_us)
    async with agents:                              # waits until all agents are working
        await agents.kill(agents.holder())          # a new process replaces the killed one
    history = join([header, *agents.records()])
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import grpc.aio
import msgspec
import tenure
from msgspec.structs import replace
from tenure._session.connection import addresses

from chaos.history import Belief, Line, identity, read_lines
from chaos.history import Process as Lifetime
from chaos.live.election.replicas import Replicas
from chaos.live.load import LEDGER, Task
from chaos.live.mutants import MUTANT_VARIABLE
from chaos.live.poller.pollers import Pollers
from chaos.live.recorder import Recorder
from chaos.live.requests import Access
from chaos.live.schedule import NAME_PREFIX, AgentsError, Schedule
from chaos.live.user_agents import UserAgents
from chaos.live.work import to_history_lines
from chaos.live.workload import Workload
from sidecar.dev.effects import Effects
from sidecar.dev.processes import Process, last_error

ROOT = Path(__file__).resolve().parents[2]
START_S = 60.0
# The delay before an agent is replaced. It imitates the time that an orchestrator needs to notice the exit.
REPLACED_AFTER_S = 0.5
# Timeouts for stopping the agent processes (FINISH_S, LOST_S) and for deleting the jobs (REMOVE_JOBS_S, ABANDON_S). The
# shorter timeouts apply when the run is aborted or the cluster is unreachable.
FINISH_S = 30.0
REMOVE_JOBS_S = 15.0
LOST_S = 5.0
ABANDON_S = 2.0
PROBE_S = 5.0
POLL_S = 0.05
TAIL_BYTES = 65_536
# Once an instance of the user's agent has stayed up this long, its command is known to work. Until then, any exit of
# that agent is reported as an error.
STARTUP_FAILURE_US = 5_000_000
# Name prefixes of the leases and jobs that always have a standby agent waiting to take over. Failover time is measured
# only for these, because another lease may stay free just because no agent wants it.
STANDBY_SUBJECTS = ("lease/post", "job/")


class Agents:
    """The agent processes, named a1, a2 and so on.

    Each node has the same number of agents. An agent that replaces another gets a new name.
    """

    def __init__(
        self,
        nodes: Mapping[str, str],
        workload: Workload,
        folder: Path,
        *,
        started_us: int,
        seed: int = 0,
        access: Access | None = None,
        user_agents: UserAgents | None = None,
        replicas: Replicas | Pollers | None = None,
    ) -> None:
        """Configure the agents without starting them.

        * ``nodes`` maps each node to its sidecar's address, ``unix:/path`` or ``host:port``. The
          cluster may be external.
        * ``started_us`` is the start of the history on the monotonic clock.
        * ``user_agents`` adds one instance of the user's own agent to each node.
        * ``replicas`` adds one ``@agent.leader`` process to each node.

        Raise ``msgspec.ValidationError`` if a value of the workload is out of range.
        """
        self._addresses = dict(nodes)
        self._workload = workload.validate()
        self._folder = folder
        self._wall_ms_at_zero = time.time() * 1_000 - (time.monotonic_ns() // 1_000 - started_us) / 1_000
        self._started_us = started_us
        self._seed = seed
        self._access = access or Access()
        # All names get a prefix that is unique to this run, because the cluster may hold state from an earlier run.
        self._prefix = f"{NAME_PREFIX}{time.time_ns() // 1_000_000:x}-"
        self._user_agents = user_agents
        self._user_agent_names: set[str] = set()
        self._replicas = replicas
        self._replica_names: set[str] = set()
        self._deployed: set[str] = set()  # the agents that `deploy` has sent SIGTERM to
        self._service: Process | None = None
        self._operator: Recorder | None = None
        self._following: asyncio.Task[None] | None = None
        jobs = user_agents.definitions if user_agents else ()
        self._schedule = Schedule(list(self._addresses.values()), self._access, self._prefix, self._workload, jobs)
        self._processes: dict[str, Process] = {}
        self._lifetimes: dict[str, Lifetime] = {}
        self._nodes: dict[str, str] = {}
        self._replacing: set[asyncio.Task[None]] = set()
        self._stopping = False
        # The error that prevented reading the final outcomes of the occurrences, or "" if there was none.
        self.unanswered = ""

    # ---- starting and stopping ---------------------------------------------------------------------------------

    async def __aenter__(self) -> Agents:
        try:
            await self.start()
        except BaseException:
            await self.abandon()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Stop the agents gracefully, or kill them if the block raised an exception."""
        await (self.stop() if kind is None else self.abandon())

    async def start(self) -> None:
        """Start all agents and wait until they are working. Raise ``AgentsError`` if an agent fails to start."""
        await self._probe_cluster()
        self._folder.mkdir(parents=True, exist_ok=True)
        self._operator = Recorder(self._folder, "people", self._started_us)
        try:
            await self._schedule.open()
        except grpc.aio.AioRpcError as error:
            where = ", ".join(self._addresses.values())
            raise AgentsError(f"cannot create jobs in the cluster at {where}: {error.details()}") from None
        for node in self._addresses:
            for _ in range(self._workload.processes):
                await self._start(node)
            if self._replicas:
                await self._start_replica(node)
        if self._user_agents:
            await self._start_user_agents(self._user_agents)
        deadline = time.monotonic() + START_S
        while late := [name for name in self._processes if not self._is_working(name)]:
            if problem := self.problem():
                raise AgentsError(problem)
            if time.monotonic() > deadline:
                reason = last_error(self._processes[late[0]].log_tail())
                about = f"agent {late[0]} on {self._nodes[late[0]]}"
                raise AgentsError(f"{about} did not start working within {START_S:g} s: {reason}")
            await asyncio.sleep(POLL_S)

    async def _start_user_agents(self, user_agents: UserAgents) -> None:
        if service := user_agents.service(lambda _: None):
            self._service = service
            await service.start()
        for node in self._addresses:
            await self._start_user_agent(node)
        self._following = asyncio.create_task(user_agents.follow(list(self._addresses.values())))

    async def _start_user_agent(self, node: str) -> None:
        assert self._user_agents is not None
        name = self._register(node)
        self._user_agent_names.add(name)
        self._processes[name] = self._user_agents.agent(name, node, self._addresses[node], self._on_exit)
        await self._processes[name].start()

    async def _probe_cluster(self) -> None:
        """Raise ``AgentsError`` unless a sidecar is reachable, so that a wrong address is reported immediately."""
        problems = []
        for address in self._addresses.values():
            try:
                found = await addresses.probe(self._access.resolve(address), PROBE_S)
            except (ValueError, OSError, tenure.ConnectError) as error:  # bad address, missing certificate, or no TLS
                raise AgentsError(str(error)) from None
            if found.listening:
                return
            problems.append(found.problem)
        raise AgentsError("no sidecar can be reached: " + "; ".join(problems))

    def _register(self, node: str) -> str:
        """Record the start of an agent on this node, and return its name."""
        name = f"a{len(self._processes) + 1}"
        self._nodes[name] = node
        self._lifetimes[name] = Lifetime(name=name, kind="agent", from_us=self._now_us())
        return name

    async def _start_replica(self, node: str) -> None:
        assert self._replicas is not None
        name = self._register(node)
        self._replica_names.add(name)
        await self._launch(name, self._replicas.command(name, node, self._folder / f"{name}.jsonl"))

    async def _start(self, node: str) -> None:
        name = self._register(node)
        task = Task(
            process=name, node=node, folder=str(self._folder), started_us=self._started_us,
            from_us=self._lifetimes[name].from_us, prefix=self._prefix, seed=self._seed,
            processes=len(self._addresses) * self._workload.processes, workload=self._workload, access=self._access,
        )  # fmt: skip
        await self._launch(name, [sys.executable, "-m", "chaos.live.load", msgspec.json.encode(task).decode()])

    async def _launch(self, name: str, command: list[str]) -> None:
        self._processes[name] = process = Process(
            name,
            command,
            {
                "TENURE_ADDRESS": self._addresses[self._nodes[name]],
                "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
                MUTANT_VARIABLE: os.environ.get(MUTANT_VARIABLE, ""),
            },
            self._folder / f"{name}.log",
            self._on_exit,
            folder=ROOT,
        )
        await process.start()

    def _is_working(self, name: str) -> bool:
        if name in self._user_agent_names:
            return True
        notes = self._folder / f"{name}.jsonl"
        return notes.exists() and (name in self._replica_names or notes.stat().st_size > 0)

    def _on_exit(self, process: Process) -> None:
        lifetime = self._lifetimes[process.name]
        if lifetime.until_us is None:
            how = (
                "stopped"
                if process.exit_status == 0
                else f"status {process.exit_status}: {last_error(process.log_tail())}"
            )
            self._lifetimes[process.name] = replace(lifetime, until_us=self._now_us(), how=how)
            replaced = process.name in self._deployed or (
                process.name in self._user_agent_names and self._user_command_works()
            )
            if replaced and not self._stopping:
                self._replace_soon(process.name)

    def _user_command_works(self) -> bool:
        """Return whether any instance of the user's agent has stayed up long enough to show that its command works.

        Once the command is known to work, an instance that exits is replaced, and its exit is not an error.
        """
        lifetimes = (self._lifetimes[name] for name in self._user_agent_names)
        return any(
            (lifetime.until_us or self._now_us()) - lifetime.from_us > STARTUP_FAILURE_US for lifetime in lifetimes
        )

    def problem(self) -> str:
        """Describe the first agent that exited unexpectedly or with an error. Return "" if there is none."""
        for name, lifetime in self._lifetimes.items():
            expected = ("", "killed", *(["stopped"] if self._stopping or name in self._deployed else []))
            if name in self._user_agent_names and (self._stopping or self._user_command_works()):
                continue
            if lifetime.how not in expected:
                return f"agent {name} on {self._nodes[name]} exited unexpectedly: {lifetime.how}"
        return ""

    async def stop(self) -> None:
        """Stop the load, wait for pending occurrences, then stop the processes.

        No process is left running, even after an error. If the cluster is unreachable, ``unanswered`` holds the error
        and the pending occurrences get no outcome.
        """
        self._begin_shutdown()
        for process in self._processes.values():
            process.signal(signal.SIGCONT)
            process.signal(signal.SIGURG)
        try:
            try:
                await self._schedule.close()
            except grpc.aio.AioRpcError as error:
                self.unanswered = error.details() or error.code().name
            await self._end_processes(LOST_S if self.unanswered else FINISH_S)
            # Ignore a failure to delete the jobs, because a later run deletes abandoned jobs.
            with contextlib.suppress(grpc.aio.AioRpcError):
                await self._schedule.remove(ABANDON_S if self.unanswered else REMOVE_JOBS_S)
        finally:
            await self._end_processes(0)

    async def abandon(self) -> None:
        """Kill all agents, and delete the jobs if the cluster responds. The agents' sessions are left to expire."""
        self._begin_shutdown()
        await self._end_processes(0)
        with contextlib.suppress(grpc.aio.AioRpcError):
            await self._schedule.remove(ABANDON_S)

    def _begin_shutdown(self) -> None:
        self._stopping = True
        for task in (*self._replacing, self._following):
            if task:
                task.cancel()
        if self._operator:
            self._operator.close()

    async def _end_processes(self, grace_s: float) -> None:
        processes = [*self._processes.values(), *([self._service] if self._service else [])]
        running = [process for process in processes if process.running]
        await asyncio.gather(*(process.stop(grace_s) if grace_s else process.kill() for process in running))

    def _now_us(self) -> int:
        return time.monotonic_ns() // 1_000 - self._started_us

    # ---- fault injection ---------------------------------------------------------------------------------------

    @property
    def replicas(self) -> Replicas:
        assert isinstance(self._replicas, Replicas)
        return self._replicas

    def names(self) -> list[str]:
        """Return the names of the live agent processes, including paused ones."""
        return [name for name, process in self._processes.items() if process.running]

    def node_of(self, name: str) -> str:
        return self._nodes[name]

    async def kill(self, name: str) -> None:
        """Send SIGKILL to an agent. After a short delay, a process with a new name replaces it."""
        if not self._processes[name].running:
            return
        # Record the end before sending the signal. The exit may be noticed much later, and the history must not show
        # the dead process holding leases during that time.
        self._lifetimes[name] = replace(self._lifetimes[name], until_us=self._now_us(), how="killed")
        await self._processes[name].kill()
        if not self._stopping:
            self._replace_soon(name)

    def _replace_soon(self, name: str) -> None:
        replacing = asyncio.create_task(self._replace(name))
        self._replacing.add(replacing)
        replacing.add_done_callback(self._replacing.discard)

    async def _replace(self, name: str) -> None:
        await asyncio.sleep(REPLACED_AFTER_S)
        node = self._nodes[name]
        if name in self._replica_names:
            await self._start_replica(node)
        elif name in self._user_agent_names:
            await self._start_user_agent(node)
        else:
            await self._start(node)

    async def deploy(self, name: str) -> None:
        """Send SIGTERM to an agent, as a deployment does. A new process replaces the agent after it exits."""
        self._deployed.add(name)
        self._processes[name].signal(signal.SIGTERM)

    def block(self, name: str) -> None:
        """Block a load agent's event loop but not its other threads. Any other agent gets SIGSTOP instead."""
        is_load = name not in self._user_agent_names | self._replica_names
        self._processes[name].signal(signal.SIGWINCH if is_load else signal.SIGSTOP)

    def pause(self, name: str) -> None:
        """Send SIGSTOP to an agent. The process freezes, but its connections stay open."""
        self._processes[name].signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._processes[name].signal(signal.SIGCONT)

    async def kill_jobs(self) -> None:
        """Set a kill switch on every job that the agents run. Raise AioRpcError if the cluster does not respond."""
        assert self._operator is not None
        await self._schedule.kill(self._operator)

    async def resume_jobs(self) -> None:
        assert self._operator is not None
        await self._schedule.clear_switches(self._operator)

    # ---- current holders ---------------------------------------------------------------------------------------

    def holder(self, subject: str = "") -> str:
        """Return the agent that now holds ``subject`` (``lease/N`` or ``job/J``), or "" if there is none.

        Without a subject, return an agent that holds any lease or job. Prefer a lease or job that another agent is
        waiting to take over. If the run includes the user's own agents, choose only among those. In an election,
        return the leading replica.

        For the special subject "volunteer", return the agent that asked for the next fault by writing its name into the
        file ``volunteer``.
        """
        if subject == "volunteer":
            return file.read_text() if (file := self._folder.with_name(subject)).exists() else ""
        if self._replicas and not subject:
            return self._replicas.leader
        found = []
        for name in self.names():
            is_eligible = name in self._user_agent_names or not self._user_agent_names
            takes_any_subject = not subject and is_eligible
            for belief in self._current_beliefs(name):
                if takes_any_subject or belief.subject == subject:
                    has_standby = belief.subject.startswith(STANDBY_SUBJECTS)
                    found.append((has_standby, belief.until_us, name))
        _, _, chosen = max(found, default=(False, 0, ""))
        return chosen

    def holds(self, name: str) -> str:
        """Return a lease or job that the agent holds and that another agent is waiting to take over, or "" if none.

        The failover time of such a lease or job can be measured.
        """
        if self._replicas:
            return f"lease/{self._replicas.lease}" if name == self._replicas.leader else ""
        return max(
            (each.subject for each in self._current_beliefs(name) if each.subject.startswith(STANDBY_SUBJECTS)),
            default="",
        )

    def _current_beliefs(self, name: str) -> list[Belief]:
        """Return the leases and jobs that an agent holds now.

        A built-in load agent records what it holds in a file, and repeats each entry at every renewal. So reading the
        end of that file is enough. For the user's own agent, the information comes from the cluster.
        """
        if self._user_agents and name in self._user_agent_names:
            job = self._user_agents.running_jobs.get(self._nodes[name])
            now_us = self._now_us()
            held = Belief(client=name, subject=f"job/{job}", token=1, from_us=now_us, until_us=now_us)
            return [held] if job else []
        latest = {identity(belief): belief for belief in _tail(self._folder / f"{name}.beliefs.jsonl")}
        now_us = self._now_us()
        return [belief for belief in latest.values() if belief.until_us > now_us]

    # ---- recorded history --------------------------------------------------------------------------------------

    def records(self) -> Iterator[Line]:
        """Yield all history lines from the agents, including their lifetimes. Call this after they have stopped."""
        yield from read_lines(self._folder / "people.jsonl")
        for name, lifetime in self._lifetimes.items():
            for path in (self._folder / f"{name}.jsonl", self._folder / f"{name}.beliefs.jsonl"):
                for line in read_lines(path) if path.exists() else ():
                    if isinstance(line, Lifetime):
                        lifetime = replace(lifetime, dropped=line.dropped, missed=line.missed)
                    else:
                        yield line
            yield lifetime
        yield from to_history_lines(Effects(self._folder / LEDGER).read_new(), self._wall_ms_at_zero, self._prefix)
        yield from to_history_lines(self._user_agents.effects() if self._user_agents else (), self._wall_ms_at_zero)
        yield from self._schedule.due_times(self._wall_ms_at_zero)


def _tail(path: Path) -> Iterator[Belief]:
    """Yield the last ``Belief`` lines (periods of holding a lease) from a file that an agent is still writing."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        for text in file.read().split(b"\n"):
            with contextlib.suppress(msgspec.MsgspecError):  # the first and the last line may be incomplete
                yield msgspec.json.decode(text, type=Belief)
