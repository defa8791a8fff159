"""Access tokens, which users and the dashboard present instead of a client certificate.

Rules
  * The state stores only the hash of an access token. The token itself stays with its creator.
  * An access token has a role in one tenant, or in all tenants. Names are unique among a tenant's valid tokens.
  * An access token is valid until its expiry (in wall time) or until it is revoked. Its row is then removed.
  * A token that was created with another token is that token's child. It outlives its creator, unless the creator is
    revoked with ``cascade``, which revokes all descendants. Tokens refer to each other by id, because names are reused.
  * The children of a removed token pass to its parent, and remember the removed token (``Token.ended``). A cascade can
    therefore also start from a token that has expired or been revoked.
  * A tenant's tokens count against its quota (tenants.py). Tokens for all tenants have a separate limit.
"""

from __future__ import annotations

from collections import defaultdict
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.tenants import Tenants
from sidecar.core.extensions.access.commands import CreateToken, RevokeToken
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, TokenRevoked, reject
from sidecar.core.kernel.snapshot import Saved, Table

# The limit of tokens for all tenants. Without TOKEN_CREATORS, it is the limit of all tokens together.
TOKENS_MAX = 1_000
# The most removed ancestors that a token remembers. A token that replaces itself daily has ever more of them.
ENDED_MAX = 8


class Ancestor(NamedTuple):
    tenant: str
    name: str
    token_id: str


class Token(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str  # empty means all tenants
    name: str
    digest: bytes
    role: Role
    made_by: str
    made_wall_ms: int
    expires_wall_ms: int
    creator: Annotated[str, Since(Feature.TOKEN_CREATORS)] = ""  # the id of the token that created this one
    parent: Annotated[str, Since(Feature.TOKEN_CREATORS)] = ""  # the id of the nearest ancestor that still has a row
    # The removed ancestors between ``parent`` and this token, oldest first.
    ended: Annotated[tuple[Ancestor, ...], Since(Feature.TOKEN_CREATORS)] = ()

    @property
    def id(self) -> str:
        """A public identifier that, unlike the name, is not reused."""
        return sha256(self.digest + str(self.made_wall_ms).encode()).hexdigest()[:16]


TOKENS = Table(16, list[Token], since=Feature.ACCESS_CONTROL)


class Tokens(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.table: dict[tuple[str, str], Token] = {}
        self._by_digest: dict[bytes, Token] = {}
        self._usage = context.part(Tenants).usage["tokens"]
        for row in context.stored.rows(TOKENS):
            self._add(row)

    def handlers(self) -> Handlers:
        return {CreateToken: self.make, RevokeToken: self.revoke}

    def collect_state(self) -> Saved:
        return {TOKENS: list(self.table.values())}

    @property
    def tracks_creators(self) -> bool:
        """True if tokens record their creators and count against tenant quotas."""
        return self._context.has(Feature.TOKEN_CREATORS)

    def valid(self, digest: bytes, wall_ms: int) -> Token | None:
        row = self._by_digest.get(digest)
        return row if row is not None and wall_ms < row.expires_wall_ms else None

    def descendants(self, token_id: str, wall_ms: int) -> list[Token]:
        """Return the valid tokens that descend from ``token_id``, even if that token itself has been removed."""
        children: dict[str, list[Token]] = defaultdict(list)
        for row in self.table.values():
            # The children of a removed token have passed to its parent, and remember it in ``ended``.
            remembers_token = any(each.token_id == token_id for each in row.ended)
            parent = token_id if remembers_token else row.parent
            children[parent].append(row)
        found = children.pop(token_id, [])
        for row in found:  # The list grows during the loop.
            found.extend(children.pop(row.id, ()))
        return [row for row in found if wall_ms < row.expires_wall_ms]

    def make(self, command: CreateToken) -> Done | Rejected:
        now_ms = self._context.stamp.wall_ms
        # Remove expired tokens first, to free their names and their capacity.
        self._remove([row for row in self.table.values() if row.expires_wall_ms <= now_ms])

        creator = self._by_digest.get(command.creator)
        # The caller's token may have been revoked while this request was in flight. The new token would then survive
        # a cascading revocation.
        if command.creator and creator is None:
            message = "cannot create an access token: the caller's own token has expired or been revoked"
            return reject(Reason.TOKEN_CREATOR_INVALID, message)
        if (command.tenant, command.name) in self.table or command.digest in self._by_digest:
            message = f"there is a token {command.name}: revoke it first, or choose another name"
            return reject(Reason.TOKEN_EXISTS, message)
        refusal = self._check_capacity(command.tenant)
        if refusal is not None:
            return refusal

        by = self._context.by
        creator_id = "" if creator is None else creator.id
        row = Token(
            tenant=command.tenant,
            name=command.name,
            digest=command.digest,
            role=command.role,
            made_by=by.identity if by is not None else command.actor,
            made_wall_ms=now_ms,
            expires_wall_ms=now_ms + command.expires_after_ms,
            creator=creator_id,
            parent=creator_id,
        )
        self._add(row)
        return Done(revision=self._context.revision)

    def _check_capacity(self, tenant: str) -> Rejected | None:
        if self.tracks_creators and tenant:
            return self._usage.refusal(tenant)

        # A token for all tenants (tenant "") has no quota, and counts against ``TOKENS_MAX``.
        counted = len(self.table)
        if self.tracks_creators:
            counted -= self._usage.total  # The tokens of single tenants count against their quotas instead.
        if counted >= TOKENS_MAX:
            return reject_at_capacity(Reason.TOKENS_FULL, "no room for a token", "tokens_max", TOKENS_MAX)
        return None

    def revoke(self, command: RevokeToken) -> Done | TokenRevoked | Rejected:
        """Remove an access token, and with ``cascade`` its descendants."""
        row = self.table.get((command.tenant, command.name))
        # Names are reused, so the command may also give an id, which must then match.
        if row is not None and command.token_id in ("", row.id):
            return self._revoke_by_id(row.id, [row], cascade=command.cascade)

        # The token itself may have expired or been revoked, while its descendants are still valid.
        ids = self._find_ended(command) if command.cascade else []
        if not ids:
            which = f"{command.name} with the id {command.token_id}" if command.token_id else command.name
            message = f"there is no token {which}: it never was, has expired, or was revoked"
            return reject(Reason.TOKEN_NOT_FOUND, message)
        if len(ids) > 1:
            listed = ", ".join(ids[:ENDED_MAX])
            message = f"{len(ids)} earlier access tokens had the name {command.name}; select one by its id: {listed}"
            return reject(Reason.TOKEN_AMBIGUOUS, message)
        return self._revoke_by_id(ids[0], own_rows=[], cascade=True)

    def _revoke_by_id(self, token_id: str, own_rows: list[Token], *, cascade: bool) -> Done | TokenRevoked:
        """Remove a token's own row, if it still has one, and with ``cascade`` its descendants."""
        # Expired descendants go too, because a node whose clock is behind still accepts them.
        descendants = self.descendants(token_id, wall_ms=0) if cascade else []
        self._remove(own_rows + descendants)
        if not self.tracks_creators:
            return Done(revision=self._context.revision)
        return TokenRevoked(token_id=token_id, descendants=tuple((each.tenant, each.name) for each in descendants))

    def _find_ended(self, command: RevokeToken) -> list[str]:
        """Return the ids of the removed tokens that match the command and still have descendants."""
        ids = []
        for ancestor in dict.fromkeys(each for row in self.table.values() for each in row.ended):
            has_name = (ancestor.tenant, ancestor.name) == (command.tenant, command.name)
            fits_id = not command.token_id or command.token_id == ancestor.token_id
            if has_name and fits_id:
                ids.append(ancestor.token_id)
        return sorted(ids)

    def _add(self, row: Token) -> None:
        self.table[(row.tenant, row.name)] = self._by_digest[row.digest] = row
        if row.tenant:
            self._usage.add(row.tenant, 1)

    def _remove(self, rows: list[Token]) -> None:
        """Remove tokens, and pass their children to the nearest ancestor that remains."""
        if not rows:
            return
        keys_to_remove = dict.fromkeys((row.tenant, row.name) for row in rows)
        removed = dict[str, Token]()
        # The table is in order of creation, so each parent is updated before its children.
        for key, row in list(self.table.items()):
            removed_parent = removed.get(row.parent)
            if removed_parent is not None:
                self._pass_to_grandparent(row, removed_parent)
            if key in keys_to_remove:
                removed[row.id] = self.table.pop(key)
                del self._by_digest[row.digest]
                if row.tenant:
                    self._usage.add(row.tenant, -1)

    def _pass_to_grandparent(self, child: Token, removed_parent: Token) -> None:
        """Make ``child`` a child of its grandparent, and add the removed parent to its removed ancestors."""
        ancestor = Ancestor(removed_parent.tenant, removed_parent.name, token_id=child.parent)
        older_ancestors = removed_parent.ended[: ENDED_MAX - 1]  # leaves a slot for ``ancestor``
        ended = (*older_ancestors, ancestor, *child.ended)
        adopted = replace(child, parent=removed_parent.parent, ended=ended[:ENDED_MAX])
        self.table[child.tenant, child.name] = adopted
        self._by_digest[child.digest] = adopted
