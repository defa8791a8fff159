"""Shrinks a failing seed to the smallest run that still fails, with fewer faults, fewer clients and less time.

All events draw from one stream of random numbers, so omitting a fault changes everything after it. A smaller run is
therefore not always a subset of the original run. Any run that violates the same guarantee is accepted, even if it uses
another random stream (``Part.luck``). A ``Part`` describes the reduced run exactly, so that it can be repeated.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from dataclasses import replace

from chaos.sim.simulation import Outcome, Part, simulate

_RUNS_MAX = 200
_SECONDS_MAX = 30.0  # CPU time limit for shrinking
_RANDOM_STREAMS = 5  # number of random streams to try for each smaller run
_LINES_MAX = 40


class ShrunkRun:
    """The smallest failing run that shrinking has found so far."""

    def __init__(self, outcome: Outcome, part: Part, kind: str) -> None:
        self.outcome = outcome
        self.part = part
        self.kind = kind
        self.violation = next(each for each in outcome.violations if each.kind == kind)

    @property
    def size(self) -> tuple[int, int, int]:
        return (len(self.outcome.faults), self.outcome.clients, self.violation.at_us)


def shrink(failed: Outcome, kind: str, *, seconds_max: float = _SECONDS_MAX) -> ShrunkRun:
    """Return the smallest run that can be found within the limits and still has a violation of ``kind``."""
    ends_s = time.process_time() + seconds_max
    part = Part(until=frozenset({kind}))
    best = _try_run(failed, part, kind, 0)
    assert best is not None, f"seed {failed.seed} of {failed.profile} is not deterministic"
    runs = 1
    proposals = _propose_smaller_runs(best)
    while runs < _RUNS_MAX and time.process_time() < ends_s:
        proposal = next(proposals, None)
        if proposal is None:
            break
        runs += 1
        found = _try_run(failed, proposal, kind, best.violation.at_us)
        if found is not None and found.size < best.size:
            best = found
            proposals = _propose_smaller_runs(best)
    return best


def _try_run(failed: Outcome, part: Part, kind: str, longest_us: int) -> ShrunkRun | None:
    outcome = simulate(failed.profile, failed.seed, part=part, longest_us=longest_us)
    if not any(each.kind == kind for each in outcome.violations):
        return None
    return ShrunkRun(outcome, replace(part, faults=outcome.faults), kind)


def _propose_smaller_runs(best: ShrunkRun) -> Iterator[Part]:
    """Yield smaller runs to try, largest reductions first, each with several random streams.

    The last candidates omit a single fault, or change only the random stream.
    """
    faults = best.outcome.faults
    clients = best.outcome.clients
    part = best.part
    half = len(faults) // 2
    lucks = list(dict.fromkeys((part.luck, *range(_RANDOM_STREAMS))))
    for fewer in dict.fromkeys(((), faults[half:], faults[:half])):
        if len(fewer) < len(faults):
            yield from (replace(part, faults=fewer, luck=luck) for luck in lucks)
    for few in dict.fromkeys((1, clients // 2)):
        if 0 < few < clients:
            yield from (replace(part, clients=few, luck=luck) for luck in lucks)
    for luck in lucks:
        yield from (replace(part, faults=faults[:at] + faults[at + 1 :], luck=luck) for at in range(len(faults)))
        yield replace(part, luck=luck)


# ---- trace excerpt for the report ------------------------------------------------------------------------------------


def extract_trace(shrunk: ShrunkRun) -> list[str]:
    """Return about one screen of the trace that leads to the violation.

    The excerpt has all faults and the most recent events, with details for the names in the violation's message.
    """
    first = shrunk.outcome
    about = _extract_names(shrunk.violation.text)
    trace = simulate(first.profile, first.seed, part=shrunk.part, about=about).trace
    end = next(number for number, line in enumerate(trace) if f"VIOLATION {shrunk.kind}" in line)
    trace = trace[: end + 1]  # drop lines that cleanup code logs after the violation
    recent = len(trace) - _LINES_MAX
    return [line for number, line in enumerate(trace) if number >= recent or line[11:].startswith("fault ")]


def _extract_names(text: str) -> frozenset[str]:
    """Return the names of the leases, agents, sessions and runs that a violation's message mentions.

    A name is a leading word before a colon, or any word with both a letter and a digit. Node names are omitted because
    they appear in every trace line.
    """
    words = re.findall(r"^[\w-]+(?=:)|[A-Za-z][\w-]*\d[\w-]*", text)
    return frozenset(word for word in words if not re.fullmatch(r"n\d+", word))
