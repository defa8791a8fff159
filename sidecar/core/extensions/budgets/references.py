"""An index of the jobs that name a budget, or of the budgets that name a parent. It is derived state."""

from __future__ import annotations

from collections.abc import Iterable

from sidecar.core.kernel.ordering import Key, unindex


class References:
    def __init__(self, names: Iterable[tuple[Key, str]] = ()) -> None:
        self._names: dict[Key, str] = {}
        self._users: dict[str, dict[Key, None]] = {}
        for user, name in names:
            self.set(user, name)

    def set(self, user: Key, name: str) -> None:
        """Record the budget that ``user`` names. "" means none."""
        if before := self._names.pop(user, ""):
            unindex(self._users, before, user)
        if name:
            self._names[user] = name
            self._users.setdefault(name, {})[user] = None

    def to(self, budget: Key) -> list[Key]:
        """Return the sorted users of a budget, which need not exist. Every tenant can name a fleet budget."""
        tenant, name = budget
        return sorted(user for user in self._users.get(name, ()) if tenant in ("", user[0]))
