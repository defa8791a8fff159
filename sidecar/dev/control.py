"""The commands that control a development cluster, and the socket through which a second terminal sends them.

Requests and responses are JSON objects, one per line. The response to ``{"order": "kill", "target": "leader"}`` is
``{"said": "..."}``, ``{"status": {...}}`` or ``{"error": "..."}``.

The *leader* is Raft's. The *elected* agent leads an election. The *holder* is the agent that is running the selected
job, or the elected one if there are no jobs. ``seen`` is the cluster's last observed state.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Any

from tenure.v1 import job_pb2, lease_pb2, switch_pb2
from tenure.v1.switch_pb2 import SwitchMode

from sidecar.dev.cluster import AGENT, DevCluster, node_of
from sidecar.dev.errors import DevError
from sidecar.dev.jobs import format_reason, state_of
from sidecar.dev.observer import LEADER, POLL_S, Observed, Observer
from sidecar.dev.output import make_printable
from sidecar.dev.supervisor import REDEPLOY_STOP_S
from sidecar.files import times
from sidecar.story.statuses import describe_status
from sidecar.text.elections import describe_spread, name_or_family

REPLY_TIMEOUT_S = 15.0
ROLES = {"leader": "Raft leader", "holder": "holder", "elected": "elected agent"}
# These targets do not exist at every moment. A command waits this long for one. That is long enough for an election, or
# for the next run of a job that is due every few seconds.
RESOLVE_TIMEOUT_S = 8.0
# How long to wait for a restarted node to be ready. A node needs longer only if it is partitioned, or if a majority of
# the nodes is down.
READY_S = 10.0
# How long a redeploy waits for the new agents' sessions. A program may open one late, or never.
CONNECT_S = 15.0
REDEPLOY_REPLY_S = REDEPLOY_STOP_S + CONNECT_S + REPLY_TIMEOUT_S
LINE_BYTES_MAX = 2**24
ELECTIONS_MAX = 20
ERROR_LINES = 15


class Controller:
    """Executes commands on the cluster. Each command returns a message for the user, or raises DevError."""

    def __init__(self, cluster: DevCluster, observer: Observer) -> None:
        self._cluster = cluster
        self._observer = observer

    async def kill(self, target: str) -> str:
        """Kill the target: ``leader``, ``elected``, ``holder``, a node (``n2`` or ``2``) or an agent (``agent-2``)."""
        name = await self._resolve(target)
        if target in ("holder", "elected") and name not in self._cluster.agents:
            raise DevError(
                f"the {ROLES[target]} is your own agent, or does not report its process: "
                "stop it where you started it, or name it, as in 'tenure dev kill agent 2'"
            )
        # Look up the run before the kill ends it.
        run = self._observer.seen.work.run(self._observer.seen.chosen)
        await self._cluster.kill(name)
        message = f"killed {name}"
        if target in ROLES:
            message += f", the {ROLES[target]}"
        if target == "holder" and run is not None:
            message += f". To follow its work: tenure explain {run.job} {times.rfc3339(run.due_wall_ms)}"
        return message

    async def partition(self, target: str, one_way: bool) -> str:
        name = await self._resolve(target)
        node = node_of(name) if name in self._cluster.agents else name
        if target in ROLES and node not in self._cluster.nodes:  # The agent was started in another terminal.
            seen = self._observer.seen
            owner = self._find_owner(target)
            node = next((each.node_id for each in seen.sessions if owner and each.session_id == owner.session_id), node)
        self._cluster.partition(node, one_way=one_way)
        return f"{node} is partitioned" + (" one way: it can receive but not send" if one_way else "")

    async def heal(self) -> str:
        self._cluster.heal()
        return "all links are healed"

    async def trigger(self, job: str = "") -> str:
        name = self._job(job)
        occurrence = await self._observer.jobs().trigger(name)
        return self._announce(f"triggered {name}: {describe_status(occurrence)}{format_reason(occurrence.reason)}")

    async def switch(self, mode: str, job: str = "") -> str:
        """Set a ``pause``, ``drain`` or ``kill`` switch on a job."""
        name = self._job(job)
        switch = await self._observer.jobs().set_switch(name, mode)
        return self._announce(f"{mode} of {name} is active, switch {switch.switch_id}")

    async def resume(self, job: str = "") -> str:
        """Clear a job's switch. Occurrences that were skipped because of the switch do not run afterwards."""
        name = self._job(job)
        await self._observer.refresh()
        switch = self._observer.seen.work.switch(name)
        if switch is None:
            raise DevError(f"no switch is active for {name}")
        ended = await self._observer.jobs().clear_switch(switch)
        return self._announce(f"{name} resumed; switch {ended.switch_id} suppressed {ended.suppressed}")

    def _job(self, job: str) -> str:
        """Return ``job``, or the selected job if it is empty."""
        name = job or self._observer.seen.chosen
        if not name:
            raise DevError("no job is known yet")
        return name

    def _announce(self, text: str) -> str:
        self._observer.seen.note(text)
        return text

    async def restart(self, target: str) -> str:
        """Restart a node, or all stopped nodes if the target is ``all``."""
        if target == "all":
            names = await self._cluster.restart()
        else:
            names = await self._cluster.restart(await self._resolve(target))
        if not names:
            self._announce("no node is down" + ("; d redeploys the agents" if self._cluster.agents else ""))
            return "no node is down"
        try:
            async with asyncio.timeout(READY_S):
                await asyncio.gather(*(self._cluster.nodes[name].until_ready() for name in names))
        except TimeoutError:
            return f"started {', '.join(names)}; not ready yet"
        return f"started {', '.join(names)}"

    async def redeploy(self) -> dict[str, Any]:
        """Restart all agents gracefully, and return the response when they have connected or one has exited."""
        killed = await self._cluster.supervisor.redeploy()
        agents = self._cluster.agents
        forced = f"; {', '.join(killed)} had to be killed after {REDEPLOY_STOP_S:g} s" if killed else ""
        waiting = set(agents)
        earlier = set(self._observer.seen.agents)
        deadline = asyncio.get_running_loop().time() + CONNECT_S
        while waiting and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(POLL_S)
            for name, agent in agents.items():
                if not agent.running and not agent.killed:
                    await agent.until_ended()
                    said = f"the new {name} exited with status {agent.exit_status}{forced}. Fix it, and redeploy"
                    last = map(make_printable, agent.log_tail(ERROR_LINES, since_start=True).encode().splitlines())
                    return {"said": "\n  | ".join([self._announce(said), *last]), "failed": True}
            seen = await self._observer.refresh()
            waiting -= {name for session, name in seen.agents.items() if session not in earlier}
        late = f"; not connected yet: {', '.join(name for name in agents if name in waiting)}" if waiting else ""
        return {"said": self._announce(f"redeployed {', '.join(agents)}{forced}{late}"), "failed": False}

    async def execute(self, command: dict[str, Any]) -> dict[str, Any]:
        """Execute a command from the control socket and return the response."""
        match command:
            case {"order": "kill", "target": str(target)}:
                return {"said": await self.kill(target)}
            case {"order": "partition", "target": str(target), "one_way": bool(one_way)}:
                return {"said": await self.partition(target, one_way)}
            case {"order": "locate"}:  # for discovery.py
                return {
                    "root": str(self._cluster.folder.root),
                    "operator_addresses": list(map(self._cluster.address, self._cluster.nodes)),
                    "agent_addresses": list(map(self._cluster.agent_address, self._cluster.nodes)),
                }
            case {"order": "redeploy"}:
                return await self.redeploy()
            case {"order": "heal"}:
                return {"said": await self.heal()}
            case {"order": "restart", "target": str(target)}:
                return {"said": await self.restart(target)}
            case {"order": "trigger", "target": str(target)}:
                return {"said": await self.trigger(target)}
            case {"order": "pause" | "drain" as mode, "target": str(target)}:
                return {"said": await self.switch(mode, target)}
            case {"order": "kill_job", "target": str(target)}:
                return {"said": await self.switch("kill", target)}
            case {"order": "resume", "target": str(target)}:
                return {"said": await self.resume(target)}
            case {"order": "status"}:
                return {"status": describe(self._cluster, self._observer.seen)}
        raise DevError(f"unknown command: {command}")

    async def _resolve(self, target: str) -> str:
        """Return the name of the node or agent that ``target`` means. Wait briefly for a leader or a holder."""
        if target not in ROLES:
            return f"n{target}" if target.isdigit() else target
        deadline = asyncio.get_running_loop().time() + RESOLVE_TIMEOUT_S
        while True:
            seen = await self._observer.refresh()
            can_still_appear = any(node.running for node in self._cluster.nodes.values())
            if target == "leader":
                found = seen.leader
            else:
                owner = self._find_owner(target)
                found = seen.label(owner) if owner else ""
                if found in self._cluster.agents and not self._cluster.agents[found].running:
                    found = ""  # Wait for its successor.
            if found:
                return found
            if not can_still_appear or asyncio.get_running_loop().time() > deadline:
                other = "; the agent that runs a job is the 'holder'" if target == "elected" and seen.work.jobs else ""
                raise DevError(f"there is no {ROLES[target]} now{other}")
            await asyncio.sleep(0.02)

    def _find_owner(self, target: str) -> job_pb2.Run | lease_pb2.LeaseHolder | None:
        """Return the run or the grant of the ``holder`` or the ``elected`` agent."""
        seen = self._observer.seen
        if target == "elected" or not seen.work.jobs:
            return seen.elected
        # The user's jobs are mostly idle, so select one that is running.
        if self._cluster.replicas and (run := seen.work.run(seen.chosen) or seen.work.run()):
            seen.chosen = run.job
        return seen.work.run(seen.chosen)


def describe(cluster: DevCluster, seen: Observed) -> dict[str, Any]:
    """Return the cluster's status as JSON-compatible values."""
    tally = seen.tally
    return {
        "program": AGENT,
        "leader": seen.leader,
        "term": seen.term,
        "holder": seen.holder_agent,
        "token": seen.token,
        "elections": [describe_election(lease, seen) for lease in seen.elections[:ELECTIONS_MAX]],
        "sessions": len(seen.sessions),
        "nodes": [describe_node(cluster, seen, name) for name in cluster.nodes],
        "agents": [
            {"name": name, "running": agent.running, "pid": agent.pid if agent.running else 0}
            for name, agent in cluster.agents.items()
        ],
        # The counts are None until an agent has recorded an effect (see effects.py).
        "work": {"posted": tally.done, "twice": tally.twice, "never": tally.never, "partial": tally.partially},
        "jobs": [describe_job(job, seen) for _, job in sorted(seen.work.jobs.items())],
        "switches": [describe_switch(switch) for switch in seen.work.switches],
        "http": {name: f"http://127.0.0.1:{node.http_port}" for name, node in cluster.nodes.items()},
        "pages": {name: f"http://127.0.0.1:{port}" for name, port in cluster.page_ports.items()},
    }  # fmt: skip


def describe_node(cluster: DevCluster, seen: Observed, name: str) -> dict[str, Any]:
    process = cluster.nodes[name]
    status = seen.statuses.get(name)
    node = {
        "name": name,
        "running": process.running,
        "pid": process.pid if process.running else 0,
        "cut_off": cluster.mesh.cut_off(name),
        "address": cluster.address(name),
        "agent_address": cluster.agent_address(name),
    }
    if status is None:
        reason = "starting or not answering" if process.running else f"down, status {process.exit_status}"
        return node | {"role": "", "term": 0, "applied": 0, "health": reason}
    if status.role == LEADER:
        role = "leader"
    elif status.leader_id:
        role = "follower"
    else:
        role = "looking for a leader"
    health = "ready" if status.ready else (status.not_ready_reason or "not ready")
    return node | {"role": role, "term": status.term, "applied": status.applied_index, "health": health}


def describe_election(lease: lease_pb2.Lease, seen: Observed) -> dict[str, Any]:
    holder = lease.holders[0] if lease.holders else lease_pb2.LeaseHolder()
    facts = {"name": lease.name, "leader": seen.label(holder), "token": holder.token, "waiting": lease.waiter_count}
    if lease.election.HasField("family"):
        facts["family"] = f"{name_or_family(lease)} has {describe_spread(lease.election.family)}"
    return facts


def describe_job(job: job_pb2.Job, seen: Observed) -> dict[str, Any]:
    return {
        "name": job.name,
        "chosen": job.name == seen.chosen,
        "schedule": job.schedule_text,
        "next_due_ms": job.next_due_wall_ms,
        "runs": [
            {"run": run.run_id, "agent": seen.label(run), "attempt": run.attempt, "token": run.token}
            for run in job.runs
        ],
        "pending": job.pending,
        "switch": job.switch_id,
        "mode": SwitchMode.Name(job.switch_mode).removeprefix("SWITCH_MODE_").lower() if job.switch_id else "",
        "last": [
            {"due_ms": each.due_wall_ms, "outcome": state_of(each), "reason": each.reason, "attempt": each.attempt,
             "held": each.held, "status": describe_status(each)}
            for each in job.recent
        ],
        "totals": {
            "succeeded": job.succeeded_total, "failed": job.failed_total, "skipped": job.skipped_total,
            "missed": job.missed_total, "cancelled": job.cancelled_total, "unknown": job.unknown_total,
        },
    }  # fmt: skip


def describe_switch(switch: switch_pb2.Switch) -> dict[str, Any]:
    if switch.job:
        scope = switch.job
    elif switch.tenant:
        scope = f"tenant {switch.tenant}"
    else:
        scope = "the fleet"
    mode = SwitchMode.Name(switch.mode).removeprefix("SWITCH_MODE_").lower()
    return {
        "id": switch.switch_id, "scope": scope, "mode": mode, "actor": switch.actor, "reason": switch.reason,
        "runs_left": switch.runs_left, "suppressed": switch.suppressed, "effect_ms": switch.effect_ms,
        "identity": switch.identity,
    }  # fmt: skip


class ControlServer:
    """Accepts commands on a Unix socket. The socket's directory is private, so other users cannot connect."""

    def __init__(self, controller: Controller, path: str) -> None:
        self._controller = controller
        self._path = path
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.start_unix_server(self._serve, self._path, limit=LINE_BYTES_MAX)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):  # The client has disconnected.
            response = await self._answer(await reader.readline())
            writer.write(json.dumps(response).encode() + b"\n")
            await writer.drain()
        writer.close()

    async def _answer(self, line: bytes) -> dict[str, Any]:
        try:
            return await self._controller.execute(json.loads(line))
        except (DevError, ValueError) as error:
            return {"error": str(error)}


async def send(path: str, command: dict[str, Any]) -> dict[str, Any]:
    """Send a command to the control socket at ``path`` and return the response. Raise DevError on failure."""
    try:
        reader, writer = await asyncio.open_unix_connection(path, limit=LINE_BYTES_MAX)
    except OSError as error:
        raise DevError(
            f"the development cluster does not answer ({error.strerror}): start one with 'tenure dev'"
        ) from error
    try:
        writer.write(json.dumps(command).encode() + b"\n")
        timeout_s = REDEPLOY_REPLY_S if command.get("order") == "redeploy" else REPLY_TIMEOUT_S
        line = await asyncio.wait_for(reader.readline(), timeout_s)
        answer: dict[str, Any] = json.loads(line)
    except (OSError, ValueError) as error:  # TimeoutError is an OSError
        raise DevError("the development cluster ended, or took too long to answer; after Ctrl-Z, run 'fg'") from error
    finally:
        writer.close()
    if "error" in answer:
        raise DevError(answer["error"])
    return answer
