"""Warns of access tokens that are about to expire.

As for a certificate, that means within 30 days, or in the last third of a shorter life. An operator is warned of the
tokens that it may list, and any other caller only of its own. Dashboard links are meant to expire, and do not count.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from sidecar.core.extensions.access.tokens import Token
from sidecar.core.kernel.field_bounds import INFO_FIELD_BYTES_MAX
from sidecar.core.kernel.identity import Role
from sidecar.services.calls.caller import Peer
from sidecar.text.display import pasteable, pluralize
from sidecar.text.durations import utc
from sidecar.text.link_tokens import is_link_name

DAY_MS = 86_400_000
WARN_BEFORE_MS = 30 * DAY_MS
SHOWN_MAX = 3


def warn_of_tokens(tokens: Iterable[Token], peer: Peer, wall_ms: int) -> list[str]:
    expiring = [row for row in tokens if _expires_soon(row, wall_ms) and _may_know(peer, row)]
    expiring.sort(key=lambda row: (row.expires_wall_ms, row.tenant, row.name))
    found = []
    for row in expiring[:SHOWN_MAX]:
        end = utc(row.expires_wall_ms // 1_000 * 1_000)
        found.append(f"the access token {row.name} expires at {end}. {_advise(peer, row)}")
    if rest := expiring[SHOWN_MAX:]:
        found.append(f"and {pluralize(len(rest), 'more access token')}: `tenure auth token ls`")
    return found


def _expires_soon(row: Token, wall_ms: int) -> bool:
    notice_ms = min(WARN_BEFORE_MS, (row.expires_wall_ms - row.made_wall_ms) // 3)
    return 0 < row.expires_wall_ms - wall_ms <= notice_ms and not is_link_name(row.name)


def _may_know(peer: Peer, row: Token) -> bool:
    return row.digest == peer.token or (peer.access.role >= Role.OPERATOR and peer.access.tenant in ("", row.tenant))


def _advise(peer: Peer, row: Token) -> str:
    needed = max(row.role, Role.OPERATOR)
    if peer.access.role < needed:
        return f"Ask an {needed.name.lower()} to replace it"
    life_ms = row.expires_wall_ms - row.made_wall_ms
    life = f"{life_ms // 1_000}s" if life_ms % DAY_MS else f"{life_ms // DAY_MS}d"
    flags = f"--tenant {pasteable(row.tenant)}" if row.tenant else "--all-tenants"
    if row.name.startswith("-"):
        flags += " --"
    role = row.role.name.lower()
    successor = pasteable(_name_successor(row))
    create = f"tenure auth token create --role {role} --for {life} --reason expiry {flags} {successor}"
    revoke = f"tenure auth token revoke --reason expiry {flags} {pasteable(row.name)}"
    return f"Give its users a new one from `{create}`, then run `{revoke}`"


def _name_successor(row: Token) -> str:
    """Return another name, because both tokens must be valid while their users change over."""
    suffix = f"-{row.id[:6]}"
    stem = re.sub(r"-[0-9a-f]{6}$", "", row.name).encode()[: INFO_FIELD_BYTES_MAX - len(suffix)]
    return stem.decode(errors="ignore") + suffix
