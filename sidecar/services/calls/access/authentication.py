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
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, TypeAlias
from urllib.parse import quote, unquote

import grpc

from sidecar.core.kernel.identity import Role
from sidecar.proposer import Failed, Failure
from sidecar.services.calls.caller import Access, Peer
from sidecar.services.calls.errors import error_from_failure
from sidecar.services.calls.wire import RELAY_DECLARATIONS, RELAYED, RELAYED_CLUSTER, RELAYED_TENANT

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


class RelayAuthenticator(CertificateAuthenticator):
    """Identifies calls that a relay forwards.

    The relay names the agent's tenant in the call's metadata. That name can narrow the rights of the relay's
    certificate, but never widen them.

    The relay also names its cluster's identity. gRPC reconnects silently, so the relay may not have noticed yet that
    another cluster has taken over its voter's address.
    """

    prefix = RELAYED

    def __init__(self, cluster_id: str, default_role: Role, cluster_identity: Callable[[], str]) -> None:
        super().__init__(cluster_id, default_role)
        self._cluster_identity = cluster_identity

    def _find_objection(self, metadata: Mapping[str, str | bytes]) -> str:
        """Return why this voter must not serve the relay, or "" if it may."""
        if metadata.get(RELAYED_CLUSTER) not in (None, self._cluster_identity()):
            return "this voter does not have the identity of the relay's cluster"
        if not all(key in metadata for key in RELAY_DECLARATIONS):
            return "this relay is too old for the voter. What to do: start it with the voters' release"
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
        return Peer(peer.address, Access(verified.identity, role, tenant), peer.token, relayed=True)


def hash_bearer_token(context: Context) -> bytes:
    """Return the SHA-256 hash of the caller's access token, or empty bytes if there is none.

    Bearer tokens without Tenure's prefix are ignored, because they may be meant for a proxy.
    """
    for key, value in context.invocation_metadata() or ():
        if key == "authorization" and isinstance(value, str) and value.lower().startswith(f"bearer {TOKEN_PREFIX}"):
            return sha256(value.partition(" ")[2].strip().encode()).digest()
    return b""


# Unrestricted access: anyone who can connect is an administrator.
ANYBODY = Access("anybody", Role.ADMIN)
OPEN = Authenticator(ANYBODY)
