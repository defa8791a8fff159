"""``tenure cluster members | add | promote | remove | replace | move``: list and change the cluster's membership."""

from __future__ import annotations

import asyncio
import sys
import time
from dataclasses import dataclass
from typing import Annotated

from sidecar.cli.cluster.status import get_membership, print_peer_problems
from sidecar.cli.terminal import calls, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument
from sidecar.cli.terminal.failures import CliError, UsageError
from sidecar.cli.terminal.options import Actor, Reason, duration
from sidecar.cli.terminal.stubs import cluster_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

RETRY_DELAY_S = 0.2
NOTICE_INTERVAL_S = 5.0
WAIT_S = 300.0
TRANSIENT_REASONS = ("MEMBERS_BUSY", "READ_NOT_CONFIRMED", "OVERLOADED")

Node = Annotated[str, Argument("NODE", help="The node's id.")]
PeerAddress = Annotated[str, Argument("HOST:PORT", help="The node's peer address.")]
Wait = Annotated[float, duration("--wait", help="How long to wait for a node to catch up, or for another change.")]


@dataclass
class _Changer:
    target: Target
    actor: str
    reason: str
    wait_s: float

    async def change(self, action: str, node: str, address: str = "") -> cluster_pb2.ChangeMemberResponse:
        """Request a membership change, and retry on transient errors.

        Retry for up to ``wait_s`` while the cluster reports MEMBERS_BUSY. Retry other transient errors, such as a
        missing leader, only for the target's timeout.
        """
        import grpc
        from tenure._base.errors import from_rpc_error

        kind = cluster_pb2.MemberAction.Value(f"MEMBER_ACTION_{action}")
        request = cluster_pb2.ChangeMemberRequest(
            action=kind, node_id=node, address=address, actor=self.actor, reason=self.reason
        )
        started_s = notified_s = last_busy_s = time.monotonic()
        async with self.target.channel() as channel:
            while True:
                try:
                    response: cluster_pb2.ChangeMemberResponse = await calls.send(self.target, request, channel)
                    return response
                except grpc.aio.AioRpcError as error:
                    now_s = time.monotonic()
                    rejection = from_rpc_error(error, error.trailing_metadata())
                    if rejection.reason == "MEMBERS_BUSY":
                        last_busy_s = now_s
                    end_s = min(started_s + self.wait_s, last_busy_s + self.target.timeout)
                    if rejection.reason not in TRANSIENT_REASONS or now_s >= end_s:
                        raise
                    if now_s >= notified_s + NOTICE_INTERVAL_S and not self.target.json:
                        notified_s = now_s
                        print(f"waiting: {error.details()}", file=sys.stderr)
                await asyncio.sleep(RETRY_DELAY_S)


def _print_change(target: Target, done: cluster_pb2.ChangeMemberResponse, what: str) -> None:
    if target.json:
        target.print(calls.as_dict(done))
        return
    print(what if done.changed else f"nothing to do: {what}")
    print(f"voters    {', '.join(member.node_id for member in done.members if member.voter)}")
    for warning in done.warnings:
        print(f"WARNING   {warning}")


@calling
async def members(target: Target) -> None:
    """List the members that this node knows. Works without a quorum."""
    now = await get_membership(target)
    connected = {peer.node_id: "yes, NOT READY" if peer.problem else "yes" for peer in now.peers if peer.connected}
    connected[now.node_id] = "this node"
    rows = []
    for member in now.members:
        if member.node_id == now.leader_id:
            role = "leader"
        elif member.voter:
            role = "voter"
        else:
            role = "not yet a voter"
        rows.append((member.node_id, member.own_address or member.address, role, connected.get(member.node_id, "NO")))
    calls.print_list(target, now.members, ("node", "address", "role", "connected"), rows)
    if not target.json:
        if not now.ready:
            output.line(f"{now.node_id} is not ready: {now.not_ready_reason}")
        print_peer_problems(now)
        for member in now.members:
            if member.own_address:
                node = member.node_id
                output.line(f"The cluster has recorded {member.address} for {node}. If that is outdated, run:")
                address = display.pasteable(member.own_address)
                output.line(f"    tenure cluster move {node} {address} --reason moved{target.connection_flags}")


@calling
async def add(target: Target, node: Node, at: PeerAddress, reason: Reason, actor: Actor, wait: Wait = WAIT_S) -> None:
    """Add a node. It replicates the state, but does not vote until it is promoted."""
    done = await _Changer(target, actor, reason, wait).change("ADD", node, at)
    _print_change(target, done, f"{node} is a member, at {at}")


@calling
async def promote(target: Target, node: Node, reason: Reason, actor: Actor, wait: Wait = WAIT_S) -> None:
    """Make an added node a voter as soon as it has caught up."""
    _print_change(target, await _Changer(target, actor, reason, wait).change("PROMOTE", node), f"{node} is a voter")


@calling
async def remove(target: Target, node: Node, reason: Reason, actor: Actor, wait: Wait = WAIT_S) -> None:
    """Remove a node from the cluster, unless the cluster would lose its quorum."""
    done = await _Changer(target, actor, reason, wait).change("REMOVE", node)
    _print_change(target, done, f"{node} was removed. Stop it, and delete its data directory and its key")


@calling
async def move(target: Target, node: Node, at: PeerAddress, reason: Reason, actor: Actor, wait: Wait = WAIT_S) -> None:
    """Change the address of a member on all nodes."""
    _print_change(target, await _Changer(target, actor, reason, wait).change("MOVE", node, at), f"{node} is at {at}")
    if not target.json:
        print(f"next      on {node}, update peers, grpc_listen and any peer_listen, check them, and restart it:")
        print("          docs/operate/scale.md#change-an-address")


@calling
async def replace(
    target: Target,
    old: Annotated[str, Argument("OLD", help="The member that leaves. It may be down.")],
    new: Annotated[str, Argument("NEW", help="The id of the node that takes its place.")],
    at: PeerAddress,
    reason: Reason,
    actor: Actor,
    wait: Wait = WAIT_S,
) -> None:
    """Add and promote a node, then remove another. If the command is interrupted, run it again."""
    if old == new:
        move = f"tenure cluster move {display.quote(old)} {display.quote(at)} --reason '...'{target.connection_flags}"
        todo = f"to keep the id, start it with an empty data directory and without bootstrap, and run:\n{move}"
        raise UsageError("the new node needs an id of its own", todo=todo)
    now = await get_membership(target)
    nodes = [member.node_id for member in now.members]
    if old not in nodes:
        message = f"there is no node {old} in this cluster. The members are {', '.join(nodes)}"
        raise CliError(message, reason="NODE_NOT_FOUND")
    if old == now.node_id:
        todo = f"call another member; or add and promote {new} here, then remove {old} there"
        raise CliError(f"{old} cannot confirm its own removal", reason="MEMBERS_NOT_CHANGED", todo=todo)
    changer = _Changer(target, actor, reason, wait)
    await changer.change("ADD", new, at)
    await changer.change("PROMOTE", new)
    done = await changer.change("REMOVE", old)
    _print_change(
        target, done, f"{new} has replaced {old} as a voter. Stop {old}, and delete its data directory and its key"
    )
