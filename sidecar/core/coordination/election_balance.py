"""Spreads the elections of a family (families.py) evenly over their candidates.

Rules
  * A vacancy goes to the standby that leads the fewest (leases.py). That leaves a new replica without work, so a
    *round* also asks leaders to step down. It never takes a lease away: a function that does not stop keeps it.
  * A leader is asked if its session leads over two and over a tenth more of the family than a standby's. The family
    must have ``FAMILY_MIN`` leaders, and the term and the standby's session must be ``SETTLED_MS`` old.
  * The oldest terms go first. At most a 25th of the family are on their way, and a round at most doubles a session's
    share, so that a replica which fails at once breaks few terms. A session that is failing gets none.
  * An election stays if it has a problem or a recent failure, was transferred, or was won with a priority.
"""

from __future__ import annotations

from collections import Counter

from sidecar.core.coordination.elections import FAILURES, Election, ElectionListener, Elections
from sidecar.core.coordination.families import FAMILY_MIN, Family, family_of
from sidecar.core.coordination.lease_rows import Holder
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.kernel.agenda import Alarms, Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Value

SETTLED_MS = 30_000
# The time to the next round while elections are on their way, and otherwise.
ROUND_MS = 500
IDLE_MS = 3_000

NEXT_ROUND = Value(23, int, 0, since=Feature.FAMILIES)  # 0 while no family is large enough


class ElectionBalance(ElectionListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._elections = context.part(Elections)
        self._leases = context.part(Leases)
        self._sessions = context.part(Sessions)
        self._rounds: Alarms[str] = context.agenda.kind(
            Rank.BALANCE, lambda _: self._next_ms or None, lambda _: self.run_round()
        )
        self._schedule(context.stored.value(NEXT_ROUND))

    def collect_state(self) -> Saved:
        return {NEXT_ROUND: self._next_ms}

    def _schedule(self, at_ms: int) -> None:
        self._next_ms = at_ms
        if at_ms:
            self._rounds.arm("", at_ms)

    def on_election_checked(self, row: Election) -> None:
        if not self._next_ms and (key := family_of(row.key)) and self._is_balanced(self._elections.families[key]):
            self._schedule(self._context.now_ms + IDLE_MS)

    def _is_balanced(self, family: Family) -> bool:
        return len(family.tokens) >= FAMILY_MIN and self._context.has(Feature.FAMILIES)

    def run_round(self) -> None:
        families = self._elections.families
        keys = sorted(key for key, family in families.items() if self._is_balanced(family))
        moving = sum(self._spread(key, families[key]) for key in keys)
        self._schedule(self._context.now_ms + (ROUND_MS if moving else IDLE_MS) if keys else 0)

    def _spread(self, family_key: Key, family: Family) -> int:
        """Ask leaders of a family to step down. Return how many were asked, or are still stopping."""
        takers = [session for session in family.standbys if self._may_take(family, session)]
        if not _list_givers(family.leads, takers):
            return 0
        pending = [sessions for (key, _), sessions in self._leases.transfers.items() if family_of(key) == family_key]
        load = family.leads.copy()
        load.subtract(giver for giver, _ in pending)
        load.update(taker for _, taker in pending)
        moving = len(pending)
        takers = [taker for taker in takers if load[taker] < max(2 * family.leads[taker], 1)]
        givers = _list_givers(load, takers)
        for name in sorted(family.tokens, key=family.tokens.__getitem__):
            key = (family_key[0], name)
            (holder,) = self._leases.table[key].holders
            is_settled = self._context.now_ms >= holder.granted_ms + SETTLED_MS
            if not is_settled or not givers or moving >= max(len(family.tokens) // 25, 1):
                break
            taker = self._choose_taker(key, holder, takers, load) if holder.session in givers else None
            if taker:
                self._leases.offer(key, holder, taker)
                load.update({holder.session: -1, taker: 1})
                moving += 1
                if load[taker] >= 2 * family.leads[taker]:
                    takers.remove(taker)
                givers = _list_givers(load, takers)
        return moving

    def _choose_taker(self, key: Key, holder: Holder, takers: list[str], load: Counter[str]) -> str | None:
        if holder.transfer or holder.is_pinned or not holder.steps_down or _is_troubled(self._elections.table[key]):
            return None
        standbys = (each.session for each in self._leases.list_eligible(key) if each.priority >= 0)
        taker = min(filter(takers.__contains__, standbys), key=load.__getitem__, default=None)
        is_due = taker and _leads_more(load[holder.session], load[taker]) and not self._leases.killed_by(key, holder)
        return taker if is_due else None

    def _may_take(self, family: Family, session: str) -> bool:
        now_ms = self._context.now_ms
        is_settled = now_ms >= self._sessions.table[session].opened_ms + SETTLED_MS
        return is_settled and not self._sessions.is_disconnected(session) and not family.is_failing(session, now_ms)


def _is_troubled(row: Election) -> bool:
    """Return whether an election has a problem or a recent failure. A lost replica says nothing about the election."""
    return bool(row.problem) or (row.last_failure is not None and row.last_failure.end in FAILURES)


def _list_givers(load: Counter[str], takers: list[str]) -> list[str]:
    fewest = min((load[taker] for taker in takers), default=None)
    return [session for session, count in load.items() if fewest is not None and _leads_more(count, fewest)]


def _leads_more(giver: int, taker: int) -> bool:
    return giver - taker > max(2, taker // 10)
