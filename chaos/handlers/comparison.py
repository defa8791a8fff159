"""Counts what matters to a user in the verdicts of a campaign, and compares clients on the same seeds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from chaos.handlers.checker import Verdict
from chaos.handlers.events import Event
from chaos.handlers.on_call import ATTEMPTS_MAX
from chaos.handlers.trees import Case

CLIENTS = ("released", "upgraded", "downgraded", "current")
COLUMNS = ("right", "wrong success", "wrong, stopped", "needless hold", "precaution", "no recovery", "the release's")
HANDLERS_PER_NEEDLESS_HOLD = 1_000
CHANGE_AFTER_MAX = 3


def assign_attempts(case: Case, client: str, seed: int) -> Case:
    """Return the case with the attempts that the release makes."""
    change = 1 + seed % CHANGE_AFTER_MAX
    after, until = {
        "released": (0, ATTEMPTS_MAX),
        "upgraded": (0, change),
        "downgraded": (change, ATTEMPTS_MAX),
        "current": (0, 0),
    }[client]
    return replace(case, released_after=after, released_until=until)


class Outcome:
    def __init__(self) -> None:
        self.verdicts: dict[int, Verdict] = {}
        self.seeds: defaultdict[str, set[int]] = defaultdict(set)  # by column
        self.unaided: set[int] = set()  # the seeds that have rightly succeeded without a hold of the path
        self.changes = 0  # how many occurrences have changed their client

    def add(self, seed: int, case: Case, events: list[Event], verdict: Verdict) -> None:
        """Count a documented limit like a violation, because the receivers cannot tell them apart."""
        is_unaided = events[-1].kind == "succeeded" and not any(each.kind == "accepted" for each in events)
        column: str = verdict.kind
        if events[-1].kind == "stuck":
            column = "no recovery"
        elif verdict.kind == "limit" and verdict.reason.startswith(("held before", "held for")):
            column = "precaution"
        elif verdict.kind in ("limit", "violation"):
            column = "wrong success" if is_unaided else "wrong, stopped"
        self.verdicts[seed] = verdict
        self.seeds[column].add(seed)
        self.changes += 0 < (case.released_after or case.released_until) < events[-1].attempt
        if is_unaided and verdict.kind == "right":
            self.unaided.add(seed)

    def has_passed(self, client: str, *, allows_holds: bool = False) -> bool:
        """Judge a change of client like the current one. A release alone passes, because nobody can fix it."""
        if client == "released":
            return True
        kinds = [each.kind for each in self.verdicts.values()]
        has_few_holds = kinds.count("needless hold") * HANDLERS_PER_NEEDLESS_HOLD < len(kinds)
        return (has_few_holds or allows_holds) and {"violation", "wrong success", "no recovery"}.isdisjoint(kinds)


def format_table(outcomes: Mapping[tuple[str, str], Outcome]) -> str:
    """Return a Markdown table with a row for each form and client, and then the seeds that are newly held."""
    rows = [["form", "client", *COLUMNS], ["---"] * (2 + len(COLUMNS))]
    notes = []
    for (form, client), outcome in outcomes.items():
        name = f"{client} ({outcome.changes:,} midway)" if outcome.changes else client
        rows.append([form, name, *(f"{len(outcome.seeds[each]):,}" for each in COLUMNS)])
        worse = sorted(outcomes.get((form, "released"), outcome).unaided - outcome.unaided)
        for verdict in sorted({outcome.verdicts[seed] for seed in worse}):
            seeds = [seed for seed in worse if outcome.verdicts[seed] == verdict]
            notes.append(f"{form}, {client}: {': '.join(verdict)}, where the release succeeds rightly: {seeds}")
    return "\n".join([*(f"| {' | '.join(row)} |" for row in rows), *notes])
