"""The authenticated identity and role of a caller, as far as the replicated state needs them."""

from __future__ import annotations

from enum import IntEnum, unique

import msgspec

# The actor that is recorded for changes that the cluster makes on its own.
CLUSTER_ACTOR = "tenure"


@unique
class Role(IntEnum):
    """Roles in ascending order. Each includes the rights of the lower ones. The numbers are stored in the state."""

    NOBODY = 0
    VIEWER = 1
    AGENT = 2
    OPERATOR = 3
    ADMIN = 4


def describe_author(identity: str, actor: str) -> str:
    """Name an author in a message. The unverified ``actor`` is quoted, so that it cannot pass for an identity."""
    if actor in ("", identity):
        return identity
    quoted = msgspec.json.encode(actor).decode()
    return f"{identity} as {quoted}" if identity else quoted


class Author(msgspec.Struct, frozen=True, array_like=True):
    """The author of an audited request. ``object`` names what the request acts on, such as a job, lease or run."""

    identity: str
    role: Role
    address: str
    call: str
    object: str = ""

    @property
    def sets_as(self) -> Role:
        """The role that is recorded on the switches that this author sets.

        Clearing a switch requires at least that role. Operators and administrators share one Unix socket, so a switch
        that is set through that socket records at most the operator role.
        """
        return min(self.role, Role.OPERATOR) if self.address.startswith("unix:") else self.role
