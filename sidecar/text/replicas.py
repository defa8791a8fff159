"""Names a replica so that it can be told from the others on its host."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tenure.v1 import election_pb2, lease_pb2


def format_replica(replica: lease_pb2.LeaseHolder | lease_pb2.LeaseWaiter | election_pb2.Replica) -> str:
    """Name a replica. Its session and pid tell apart the replicas that share a name and a host."""
    pid = f", pid {replica.pid}" if replica.pid else ""
    return f"{replica.session_id} ({replica.agent or 'no name'} on {replica.host or 'unknown host'}{pid})"


def name_process(pid: int | str, session: str) -> str:
    return f"pid {pid}" if pid else f"session {session}" if session else ""


def name_replica(agent: str, host: str, pid: int | str = 0, session: str = "") -> str:
    """Return a name such as "shop on vm (pid 4711)". The session stands in for an unknown process id."""
    place = f" on {host}" if host else ""
    return with_facts(f"{agent or 'an agent'}{place}", name_process(pid, session))


def with_facts(name: str, *facts: str) -> str:
    """Return the name, followed in parentheses by the facts that are not empty."""
    known = ", ".join(filter(None, facts))
    return f"{name} ({known})" if known else name
