"""The indexes with which listings, the overview and metrics avoid a scan of all elections.

A family (families.py) of at least ``FAMILY_MIN`` elections is *large*, and is reported as one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from sidecar.core.coordination.commands import TermEnd
from sidecar.core.coordination.elections import Election, ElectionListener, ElectionProblem, Elections
from sidecar.core.coordination.families import FAMILY_MIN, Family, add_count, family_of
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.ordering import Key, Sorted, SortedKeys, unindex

TURNED_AWAY_MAX = 1_000  # per tenant

Troubles = dict[tuple[ElectionProblem, bool], dict[str, Election]]  # by problem and ``alerting``, then by name


class ElectionIndex(ElectionListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._table = context.part(Elections).table
        self._families = context.part(Elections).families
        self.order = SortedKeys()
        self.led_counts: Counter[str] = Counter()  # by tenant
        self._stalled: Sorted[tuple[int, Key]] = Sorted()  # by the end of the latest term that has ended as stalled
        self.troubles: dict[Key, Troubles] = {}  # by ``group_of``
        # The cluster time of the latest campaigns that a limit has turned away, by tenant and name. A snapshot does not
        # have them, so no command may read this.
        self.turned_away: dict[str, dict[str, int]] = {}
        for key, row in self._table.items():
            self._update(key, None, row)

    def on_election_stored(self, before: Election | None, row: Election) -> None:
        self._update(row.key, before, row)

    def on_election_removed(self, row: Election, cause: str) -> None:
        self._update(row.key, row, None)

    def _update(self, key: Key, before: Election | None, after: Election | None) -> None:
        """Follow the change of a row. None means that it does not exist."""
        if before is None:
            self.order.add(key)
        elif after is None:
            self.order.remove(key)
        if before is None or after is None or before.terms is not after.terms:
            self._update_terms(key, before, after)
        if before and before.problem:
            troubles = self.troubles[group_of(key)]
            unindex(troubles, (before.problem, before.alerting), before.name)
            if not troubles:
                del self.troubles[group_of(key)]
        if after and after.problem:
            troubles = self.troubles.setdefault(group_of(key), {})
            troubles.setdefault((after.problem, after.alerting), {})[after.name] = after

    def _update_terms(self, key: Key, before: Election | None, after: Election | None) -> None:
        if before and before.current_term:
            add_count(self.led_counts, before.tenant, -1)
        if after and after.current_term:
            add_count(self.led_counts, after.tenant, 1)
        if self._stalled and before and (ended_ms := _find_stall_end(before)) is not None:
            self._stalled.remove((ended_ms, key))
        if after and (ended_ms := _find_stall_end(after)) is not None:
            self._stalled.add((ended_ms, key))

    def on_turned_away(self, key: Key, at_ms: int) -> None:
        tenant, name = key
        names = self.turned_away.setdefault(tenant, {})
        names.pop(name, None)
        names[name] = at_ms
        if len(names) > TURNED_AWAY_MAX:
            del names[next(iter(names))]

    def stalled_since(self, since_ms: int) -> Iterator[Election]:
        return (self._table[key] for _, key in self._stalled.starting_at((since_ms,)))

    def large_family(self, key: Key) -> Family | None:
        family_key = family_of(key)
        family = self._families.get(family_key) if family_key else None
        return family if family and family.size >= FAMILY_MIN else None

    def label(self, key: Key) -> str:
        """Return ``connector:*`` for a member of a large family, and otherwise the name."""
        _, name = key
        return group_of(key)[1] if self.large_family(key) and key in self._table else name

    def skim(self, keys: SortedKeys, tenant: str) -> Iterator[Key]:
        """Yield a tenant's keys, but only the first member of a large family."""
        start = ""
        while (key := next(keys.starting_at((tenant, start)), None)) and key[0] == tenant:
            yield key
            is_member = self.large_family(key) and key in self._table
            # A semicolon is the character after the colon.
            start = key[1].partition(":")[0] + ";" if is_member else key[1] + "\0"

    def walk_led(self, tenant: str) -> Iterator[Key]:
        for key in self.skim(self.order, tenant):
            if self._table[key].current_term:
                yield key
            elif (family := self.large_family(key)) and family.tokens:
                yield tenant, min(family.tokens)

    def list_troubles(self) -> list[tuple[Key, Troubles]]:
        """Return the problems of each large family and of each other election, with the tenant and the ``label``.

        The alerting ones come first, and then the oldest.
        """
        found = []
        for group, troubles in self.troubles.items():
            if self.large_family(group):
                found.append((group, troubles))
            else:
                found += ((row.key, {kind: {row.name: row}}) for kind in troubles for row in troubles[kind].values())
        return sorted(found, key=_rank)


def _rank(entry: tuple[Key, Troubles]) -> tuple[bool, int, Key]:
    key, troubles = entry
    firsts = (next(iter(rows.values())) for rows in troubles.values())
    return min((not row.alerting, row.problem_since_wall_ms, key) for row in firsts)


def group_of(key: Key) -> Key:
    """Return the tenant and the family's pattern, such as ``connector:*``, or ``key`` if it has no family."""
    family = family_of(key)
    return (key[0], f"{family[1]}:*") if family else key


def _find_stall_end(row: Election) -> int | None:
    for term in row.terms:
        if term.end is TermEnd.STALLED:
            return term.started_ms + term.duration_ms
    return None
