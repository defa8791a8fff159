"""Counts what matters to a user in the verdicts of a campaign, and compares clients on the same seeds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from chaos.handlers.checker import Verdict
from chaos.handlers.events import Event
from chaos.handlers.on_call import ATTEMPTS_MAX
from chaos.handlers.trees import Case

CLIENTS = ("released", "upgraded", "current")
COLUMNS = ("right", "wrong success", "wrong, stopped", "needless hold", "precaution", "no recovery")
HANDLERS_PER_NEEDLESS_HOLD = 1_000
UPGRADE_AFTER_MAX = 3


def count_released_attempts(client: str, seed: int) -> int:
    return {"released": ATTEMPTS_MAX, "upgraded": 1 + seed % UPGRADE_AFTER_MAX, "current": 0}[client]


class Outcome:
    def __init__(self) -> None:
        self.kinds: list[str] = []
        self.seeds: defaultdict[str, set[int]] = defaultdict(set)  # by column
        self.unaided: set[int] = set()  # the seeds that have rightly succeeded without a hold of the path
        self.upgrades = 0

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
        self.kinds.append(verdict.kind)
        self.seeds[column].add(seed)
        self.upgrades += 0 < case.released_attempts < events[-1].attempt
        if is_unaided and verdict.kind == "right":
            self.unaided.add(seed)

    def has_passed(self, client: str, *, allows_holds: bool = False) -> bool:
        """A release keeps its faults, and what it has begun only has to finish."""
        if client != "current":
            return client == "released" or "no recovery" not in self.kinds
        has_few_holds = self.kinds.count("needless hold") * HANDLERS_PER_NEEDLESS_HOLD < len(self.kinds)
        return (has_few_holds or allows_holds) and {"violation", "no recovery"}.isdisjoint(self.kinds)


def format_table(outcomes: Mapping[tuple[str, str], Outcome]) -> str:
    """Return a Markdown table with a row for each form and client, and then the seeds that a release did better."""
    rows = [["form", "client", *COLUMNS], ["---"] * (2 + len(COLUMNS))]
    notes = []
    for (form, client), outcome in outcomes.items():
        name = f"{client} ({outcome.upgrades:,} midway)" if client == "upgraded" else client
        rows.append([form, name, *(f"{len(outcome.seeds[each]):,}" for each in COLUMNS)])
        if worse := sorted(outcomes.get((form, "released"), outcome).unaided - outcome.unaided):
            notes.append(f"{form}, {client}: only the release succeeds rightly and unasked with the seeds {worse}")
    return "\n".join([*(f"| {' | '.join(row)} |" for row in rows), *notes])
