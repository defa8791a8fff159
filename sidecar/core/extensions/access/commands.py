"""The commands for access tokens and the audit log."""

from __future__ import annotations

from typing import Annotated

from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.field_bounds import Actor, Bound, Fingerprint, Name, ReasonText, Tenant
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature, Since


class CreateToken(Command, frozen=True, tag=70):
    """Create an access token with a role in ``tenant``, or in all tenants if ``tenant`` is empty."""

    LEVEL = Feature.ACCESS_CONTROL
    REQUIRED = ("name", "digest", "actor", "reason")

    tenant: Tenant
    name: Name
    digest: Fingerprint
    role: Role
    expires_after_ms: Annotated[int, Bound(1_000, bounds.TOKEN_EXPIRY_MAX_MS)]
    actor: Actor
    reason: ReasonText
    # The hash of the access token that the caller presented, if any.
    creator: Annotated[Fingerprint, Since(Feature.TOKEN_CREATORS)] = b""


class RevokeToken(Command, frozen=True, tag=71):
    """Revoke an access token. ``cascade`` includes its descendants. ``token_id`` selects among namesakes."""

    LEVEL = Feature.ACCESS_CONTROL
    REQUIRED = ("name", "actor", "reason")

    tenant: Tenant
    name: Name
    actor: Actor
    reason: ReasonText
    cascade: Annotated[bool, Since(Feature.TOKEN_CREATORS)] = False
    token_id: Annotated[Name, Since(Feature.TOKEN_CREATORS)] = ""


class AuditOperation(Command, frozen=True, tag=72):
    """Write an audit log entry for a cluster operation that does not change the replicated state."""

    LEVEL = Feature.ACCESS_CONTROL

    actor: Actor = ""
    reason: ReasonText = ""
    tenant: Annotated[Tenant, Since(Feature.ALERTS)] = ""
