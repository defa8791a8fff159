"""Names a replica so that it can be told from the others on its host."""

from __future__ import annotations


def name_replica(agent: str, host: str, pid: int | str, session: str) -> str:
    """Return a name such as "shop on vm (pid 4711)". The session stands in for an unknown process id."""
    place = f" on {host}" if host else ""
    process = f" (pid {pid})" if pid else f" (session {session})" if session else ""
    return f"{agent or 'an agent'}{place}{process}"


def with_facts(name: str, facts: str) -> str:
    """Add facts to a replica's name, in the same parentheses as its process id."""
    return f"{name[:-1]}, {facts})" if name.endswith(")") else f"{name} ({facts})"
