"""``tenure status``, ``health``, ``session ls`` and ``watch``, and the ``cluster`` commands that maintain Raft."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from sidecar.cli.cluster.totals import ENTRIES_MAX, fetch_overview, show_totals
from sidecar.cli.terminal import calls, old_clusters, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.options import AllTenants, Limit, OutputFormat
from sidecar.cli.terminal.stubs import cluster_pb2, session_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.reasons import describe_event

if TYPE_CHECKING:
    from tenure import Event


async def get_status(target: Target) -> cluster_pb2.GetStatusResponse:
    response: cluster_pb2.GetStatusResponse = await calls.send(target, cluster_pb2.GetStatusRequest(), ready=False)
    return response


async def get_membership(target: Target) -> cluster_pb2.GetStatusResponse:
    """Return a status with the members and their feature levels. Release 0.1.0 reports neither, even for an upgrade."""
    now = await get_status(target)
    if not now.HasField("feature_level"):
        raise old_clusters.too_old(now)
    return now


@calling
async def status(
    target: Target,
    everything: Annotated[
        bool,
        Option(
            "--all",
            help="List more than three problems of a kind. Exit status 1 if new keys are rejected, or if a voter, a "
            "job, or an election with an owner needs attention. 'No leader' counts only after five minutes, unless it "
            "follows failing terms. An unreachable voter counts after 30 s.",
        ),
    ] = False,
) -> None:
    """Show what needs attention, with a command for each problem. Works without a quorum.

    With -o wide, show the node's Raft state, releases and leases. With --all -o wide, show each problem's details,
    recent changes, agents and nodes.
    """
    if everything:
        from sidecar.cli.cluster.overview import show_all

        await show_all(target)
        return
    now = await get_status(target)
    overview = await fetch_overview(target)
    if target.json:
        document = calls.as_dict(now)
        if overview is not None:
            document["verdict"] = calls.as_dict(overview.verdict)
        if overview is not None and overview.HasField("doubtful_successes"):
            document["doubtful_successes"] = calls.as_dict(overview.doubtful_successes)
        target.print(document)
        return
    from sidecar.cli.cluster.verdict import format_warnings, print_verdict

    if target.output is not OutputFormat.WIDE:
        # Readiness can change between the two calls, and the output must not contradict itself.
        if overview is not None and not now.ready:
            overview.status.ready = False
        elif overview is not None and overview.status.HasField("stale"):
            now = overview.status
        print_verdict(target, now, overview, ENTRIES_MAX)
        return

    _print_node_status(now)
    output.lines(each.sentence for each in (overview.problems if overview else ()) if each.state == "outage")
    output.lines(format_warnings(now, overview))
    show_totals(target, overview)

    leads = now.role == cluster_pb2.NODE_ROLE_LEADER
    rows = (_peer_row(peer, leads=leads) for peer in now.peers)
    if now.peers:
        print()
        target.print_table(("peer", "address", "connected", "stored", "last response"), rows)
    print_peer_problems(now)


def print_peer_problems(now: cluster_pb2.GetStatusResponse) -> None:
    output.lines(f"{peer.node_id} is {peer.problem}" for peer in now.peers if peer.problem)


def _print_node_status(now: cluster_pb2.GetStatusResponse) -> None:
    state = "ready" if now.ready else f"NOT READY: {now.not_ready_reason}"
    draining = ", draining" if now.draining else ""
    output.line(f"node      {now.node_id} of cluster {now.cluster_id}, {display.enum(now, 'role')}{draining}; {state}")
    not_voter = "" if now.voter else "; not a voter yet"
    output.line(f"leader    {now.leader_id or 'none known'}, term {now.term}{not_voter}")
    stored = f"{now.last_index} stored, snapshot {now.snapshot_index}"
    output.line(f"log       applied {now.applied_index} of {now.commit_index} committed, {stored}")
    counts = ", ".join(display.pluralize(getattr(now, f"{noun}s"), noun) for noun in ("session", "lease", "record"))
    output.line(f"state     {counts}, revision {now.revision}")
    print_work(now)
    output.line(f"releases  {format_releases(now)}; feature level {now.feature_level.level}")
    output.line(f"rollback  {now.way_back}")
    output.line(
        f"process   version {now.version}, up {rounded_duration(now.uptime_ms)}, wall clock {display.wall(now.wall_ms)}"
    )


def _peer_row(peer: cluster_pb2.PeerStatus, *, leads: bool) -> tuple[object, ...]:
    """Return a peer's table row. Only a leader knows its peers' progress, so it is shown only if this node leads."""
    connected = "yes" if peer.connected else "NO"
    stored = peer.match_index if leads else "-"
    last_response = rounded_duration(peer.last_contact_ms) if leads else "-"
    return peer.node_id, peer.address, connected, stored, last_response


def format_releases(now: cluster_pb2.GetStatusResponse) -> str:
    """Return ``X.Y.Z on all 3 nodes``, or each node's release if they differ."""
    releases = {voter.release for voter in now.voters}
    has_unknown_release = "" in releases
    if len(releases) == 1 and not has_unknown_release:
        nodes = "the only node" if len(now.voters) == 1 else f"all {len(now.voters)} nodes"
        return f"{releases.pop()} on {nodes}"
    return ", ".join(f"{voter.node_id} {voter.release or 'not heard yet'}" for voter in now.voters)


def print_work(now: cluster_pb2.GetStatusResponse) -> None:
    """Print the job counts and the active switches."""
    kept = display.pluralize(now.occurrences, "occurrence")
    output.line(f"jobs      {display.pluralize(now.jobs, 'job')}, {now.runs} running, {kept} kept")
    stopped = f"{now.switches} ACTIVE; see 'tenure switch ls'" if now.switches else "none active"
    output.line(f"switches  {stopped}; kill epoch {now.kill_epoch}")


@calling
async def health(
    target: Target,
    ready: Annotated[bool, Option("--ready", help="Check readiness, not only liveness.")] = False,
) -> None:
    """Check that the sidecar is alive, as for a container health check. With --ready, check that it can serve."""
    now = await get_status(target)
    if target.json:
        target.print({"alive": True, "ready": now.ready, "reason": now.not_ready_reason})
    if ready and not now.ready:
        raise CliError(f"{now.node_id} is not ready: {now.not_ready_reason}", reason="NOT_READY")
    if not target.json:
        print("ready" if now.ready else f"alive; not ready: {now.not_ready_reason}")


@calling
async def list_sessions(target: Target, limit: Limit = 0, everywhere: AllTenants = False) -> None:
    """List the sessions of a tenant."""
    request = session_pb2.ListSessionsRequest(tenant="" if everywhere else target.tenant)
    found = await calls.fetch_all(target, request, "sessions", limit=limit)
    rows = (_session_row(session, everywhere=everywhere) for session in found)
    headings = ("session", "agent", "version", "host", "node", "connected", "remaining", "ttl")
    empty = "no sessions" if everywhere else f"no sessions in tenant {target.tenant}"
    calls.print_list(
        target, found, headings, rows, empty=empty, extra=("version", "ttl", "remaining", "host", "node", "connected")
    )


def _session_row(session: session_pb2.Session, *, everywhere: bool) -> tuple[str, ...]:
    return (
        session.session_id,
        display.qualified_name(session, session.info.agent or "-", everywhere=everywhere),
        session.info.version or "-",
        session.info.host or "-",
        session.node_id or "-",
        "yes" if session.connected else "no",
        rounded_duration(session.remaining_ms),
        rounded_duration(session.ttl_ms),
    )


@calling
async def watch(
    target: Target,
    from_revision: Annotated[
        int, Option("--from", metavar="REVISION", min=0, help="First revision to show; 0 shows only new events.")
    ] = 0,
    prefix: Annotated[str, Option("--prefix", help="Only subjects that start with this.")] = "",
    count: Annotated[int, Option("--count", min=0, help="Exit after this many events; 0 means never.")] = 0,
) -> None:
    """Follow the change stream, one event per line. Resumes automatically after a sidecar restart."""
    import tenure

    client = await tenure.connect(
        target.address, tenant=target.tenant, credentials=target.credentials(), session=False, timeout=target.timeout
    )
    async with client:
        await target.warn_if_unreachable()
        seen = 0
        async for event in client.watch(from_revision, subject_prefix=prefix):
            print_event(target, event)
            seen += 1
            if seen == count:
                return


def print_event(target: Target, event: Event) -> None:
    facts = {
        "session": event.session_id, "token": event.token, "attempt": event.attempt, "cause": event.cause,
        "actor": event.actor, "reason": event.reason,
    }  # fmt: skip
    kind = event.kind.name.lower()
    if target.json:
        known = {"revision": event.revision, "kind": kind, "tenant": event.tenant, "subject": event.subject}
        when = {"cluster_ms": event.cluster_ms, "wall_ms": event.wall_ms, "time": times.rfc3339(event.wall_ms)}
        if target.output is OutputFormat.YAML:
            print("---")
        target.print(known | facts | {"identity": event.identity} | when)
        # Flush after each event. Otherwise the reader of a pipe would get events only when the buffer fills.
        print(end="", flush=True)
    else:
        facts["cause"], facts["reason"] = describe_event(kind, event.cause, event.reason)
        facts["actor"] = display.author(event.identity, event.actor)
        details = " ".join(f"{name}={value}" for name, value in facts.items() if value and value != event.subject)
        line = f"{event.revision:>6}  {display.wall(event.wall_ms)}  {kind:<18} {event.subject}  {details}"
        print(display.one_line(line.rstrip()), flush=True)


@calling
async def transfer_leader(
    target: Target,
    to: Annotated[str, Argument("NODE", help="The new leader. The default is the most up-to-date node.")] = "",
) -> None:
    """Transfer Raft leadership to another node without an outage. Any node accepts this command."""
    request = cluster_pb2.TransferLeadershipRequest(to_node_id=to)
    response: cluster_pb2.TransferLeadershipResponse = await calls.send(target, request)
    calls.print_result(target, response, f"{response.leader_id} leads, term {response.term}")


@calling
async def snapshot(target: Target) -> None:
    """Make this node write a snapshot now and compact its log."""
    request = cluster_pb2.TakeSnapshotRequest()
    response: cluster_pb2.TakeSnapshotResponse = await calls.send(target, request, ready=False)
    calls.print_result(target, response, f"snapshot of index {response.snapshot_index}, {response.size_bytes} bytes")


@calling
async def digest(target: Target) -> None:
    """Print the digest of the state. Two nodes at the same applied index must print the same digest."""
    response: cluster_pb2.GetDigestResponse = await calls.send(target, cluster_pb2.GetDigestRequest(), ready=False)
    calls.print_result(target, response, f"{response.digest}  applied index {response.read.applied_index}")
