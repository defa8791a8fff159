"""Authentication: each listener has its own way to identify callers.

* A Unix socket gives the same role to everyone who can open the socket file.
* Over TCP, the client certificate names a role in the URI ``tenure://<cluster>/tenant/<tenant>/<role>``. The tenant
  ``*`` means all tenants.
* A relay forwards its agents' calls over TCP. These calls get the rights of the relay's certificate, capped at the
  agent role in one tenant.
* An access token in the call's metadata overrides all of the above.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Protocol, TypeAlias
from urllib.parse import quote, unquote

import grpc

from sidecar.core.kernel.identity import Role
from sidecar.proposer import Failed, Failure
from sidecar.services.calls.caller import Access, Peer
from sidecar.services.calls.errors import error_from_failure
from sidecar.services.calls.wire import (
    RELAY_CHECKS_SOCKET,
    RELAY_REMEDY,
    RELAY_REPORTS_END,
    RELAYED,
    RELAYED_CLUSTER,
    RELAYED_COMMIT_INDEX,
    RELAYED_SEVERAL_MEMBERS,
    RELAYED_TENANT,
)

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"

ALL_TENANTS = "*"
TOKEN_PREFIX = "tenure_"
NOBODY = "a client without a certificate"


class Authenticator:
    """Gives every caller on a listener the same access.

    ``node`` is appended to the caller's address, because socket addresses look the same on every node.
    ``socket_id`` identifies the listener's socket file, and is set once the file exists.
    """

    prefix = ""  # prepended to the service names on this listener

    def __init__(self, access: Access, node: str = "", socket_id: str = "") -> None:
        self._access = access
        self._node = node
        self.socket_id = socket_id

    def peer(self, context: Context) -> Peer:
        """Identify the caller from its connection and metadata."""
        address = context.peer()
        socket_id = self.socket_id if address.startswith("unix:") else ""
        return Peer(f"{address}{self._node}", self._access, hash_bearer_token(context), socket_id)


class CertificateAuthenticator(Authenticator):
    """Identifies TCP callers by their client certificate.

    ``default_role`` applies to clients that present no certificate, or a certificate without a role.
    """

    def __init__(self, cluster_id: str, default_role: Role) -> None:
        super().__init__(Access(NOBODY, default_role))
        self._default_role = default_role
        self._role = re.compile(rf"tenure://{re.escape(quote(cluster_id, safe=''))}/tenant/([^/]+)/([a-z]+)")

    def peer(self, context: Context) -> Peer:
        verified = context.auth_context()
        uris = [value.decode(errors="replace") for value in verified.get("peer_uri", ())]
        common_names = [value.decode(errors="replace") for value in verified.get("x509_common_name", ())]
        identities = common_names or uris
        access = self.access_of(uris, name=identities[0] if identities else "")
        return Peer(context.peer(), access, hash_bearer_token(context))

    def access_of(self, uris: Sequence[str], name: str) -> Access:
        """Return the access that a certificate's URIs grant.

        ``name`` is the certificate's subject name, or empty if the client presented no certificate.
        """
        found = [match for match in map(self._role.fullmatch, uris) if match]
        if not found:
            # A certificate without a role gets the default one. Without a certificate, the listener's access applies.
            return Access(name, self._default_role) if name else self._access
        quoted_tenant, role_name = found[0].group(1, 2)
        tenant = unquote(quoted_tenant)
        role = Role.__members__.get(role_name.upper(), Role.NOBODY)
        if len(found) > 1:
            role = Role.NOBODY  # A certificate with several role URIs is ambiguous.
        return Access(name, role, "" if tenant == ALL_TENANTS else tenant)


class VoterHistory(Protocol):
    """The part of the consensus node that shows which cluster it belongs to."""

    def cluster_identity(self) -> str: ...
    def is_alone(self) -> bool: ...
    def last_index(self) -> int: ...


class RelayAuthenticator(CertificateAuthenticator):
    """Identifies calls that a relay forwards.

    The relay names the agent's tenant in the call's metadata. That name can narrow the rights of the relay's
    certificate, but never widen them.

    The relay also names its cluster's identity, or describes its history. gRPC reconnects silently, so the relay may
    not have noticed yet that another cluster has taken over its voter's address.
    """

    prefix = RELAYED

    def __init__(self, cluster_id: str, default_role: Role, node: VoterHistory) -> None:
        super().__init__(cluster_id, default_role)
        self._consensus = node

    def _find_objection(self, metadata: Mapping[str, str | bytes]) -> str:
        """Return why this voter cannot belong to the relay's cluster, or "" if it may."""
        node = self._consensus
        if metadata.get(RELAYED_CLUSTER) not in (None, node.cluster_identity()):
            return "this voter does not have the identity of the relay's cluster"
        relay_commit_index = str(metadata.get(RELAYED_COMMIT_INDEX, ""))
        if not re.fullmatch("[0-9]{1,20}", relay_commit_index):
            return ""  # The relay has not described its cluster's history.
        if not node.is_alone():
            return ""  # A voter with peers may only be catching up, so missing entries prove nothing.
        if RELAYED_SEVERAL_MEMBERS in metadata:
            return f"this voter has always run alone, but the relay's cluster has had several members. {RELAY_REMEDY}"
        if node.last_index() < int(relay_commit_index):
            return f"this voter runs alone, and lacks entries that the relay's cluster has committed. {RELAY_REMEDY}"
        return ""

    def peer(self, context: Context) -> Peer:
        """Return the relayed agent. It gets no role unless it names a tenant that the relay's certificate covers."""
        metadata = context.invocation_metadata() or ()
        if message := self._find_objection(dict(tuple(metadata))):
            raise error_from_failure(Failed(failure=Failure.NO_LEADER, definite=True, message=message))
        peer = super().peer(context)
        verified = peer.access
        tenant = next((str(value) for key, value in metadata if key == RELAYED_TENANT), "")
        covers_tenant = tenant and verified.tenant in ("", tenant)
        role = min(verified.role, Role.AGENT) if covers_tenant else Role.NOBODY
        checks_socket = any(key == RELAY_CHECKS_SOCKET for key, _ in metadata)
        reports_end = any(key == RELAY_REPORTS_END for key, _ in metadata)
        access = Access(verified.identity, role, tenant)
        return Peer(
            peer.address, access, peer.token, relayed=True, checks_socket=checks_socket, reports_end=reports_end
        )


def hash_bearer_token(context: Context) -> bytes:
    """Return the SHA-256 hash of the caller's access token, or empty bytes if there is none.

    Bearer tokens without Tenure's prefix are ignored, because they may be meant for a proxy.
    """
    for key, value in context.invocation_metadata() or ():
        if key == "authorization" and isinstance(value, str) and value.lower().startswith(f"bearer {TOKEN_PREFIX}"):
            return sha256(value.partition(" ")[2].strip().encode()).digest()
    return b""


# Unrestricted access, as in release 0.1.0: anyone who can connect is an administrator.
ANYBODY = Access("anybody", Role.ADMIN)
OPEN = Authenticator(ANYBODY)
