"""The causes of unconfirmed costs, and the words in which every message states them.

Rules
  * A cause is one of a fixed set of codes, never a client's text, because all tenants see those of a fleet budget.
  * A run and a budget window each count at most ``CAUSES_MAX`` different causes. The rarest ones become UNKNOWN.
  * Below COST_CAUSES there are no causes. The core adds to a text only if it has one, so older texts stay the same.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from sidecar.core.jobs.reasons import ADVICE, ADVICE_END
from sidecar.core.kernel.costs import CAUSES_MAX, SUM_MAX, Causes

LOST = "lost"
UNREPORTED = "unreported"
UNKNOWN = "unknown"
_PHRASES = {
    "timeout": ("call", "timed out"),
    "connection": ("call", "lost the connection"),
    "error": ("call", "ended with an error"),
    "no_usage": ("call", "reported no usage"),
    "unsettled": ("call", "ended without being settled"),
    "background": ("background response", "remained unfetched"),
    LOST: ("run", "ended without a final report"),
    UNREPORTED: ("run", "reported no cost"),
}
CODES = (*_PHRASES, UNKNOWN)
_STATUSES = dict.fromkeys(f"http_{status}" for status in range(100, 600))


def is_code(code: str) -> bool:
    return code in CODES or code in _STATUSES


def combine(more: Iterable[tuple[str, int]], less: Causes = ()) -> Causes:
    """Add up the counts of ``more``, subtract those of ``less``, and return the most frequent cause first."""
    counts = Counter[str]()
    for code, count in more:
        counts[code] += count
    counts -= Counter(dict(less))
    # UNKNOWN sorts last, so that it is among the rarest causes that are merged below.
    codes = sorted(counts, key=lambda code: (code == UNKNOWN, -counts[code], code))
    ranked = [(code, counts[code]) for code in codes]
    if len(ranked) > CAUSES_MAX:
        named = CAUSES_MAX - 1
        others = sum(count for _, count in ranked[named:])
        ranked = [*ranked[:named], (UNKNOWN, others)]
    return tuple((code, min(count, SUM_MAX)) for code, count in ranked)


def describe_cause(code: str, count: int) -> str:
    if code == UNKNOWN:
        return "cause not recorded"
    if code in _PHRASES:
        noun, what = _PHRASES[code]
    else:  # an HTTP status, such as "http_500"
        noun = "call"
        what = f"got HTTP {code.removeprefix('http_')}"
    plural = "" if count == 1 else "s"
    return f"{count:,} {noun}{plural} {what}"


def describe(amount: str, causes: Causes) -> str:
    """Return, for example, "$0.09 is unconfirmed (5 calls got HTTP 500)". The dashboard's units.js has a copy."""
    why = ", ".join(describe_cause(*each) for each in causes)
    return f"{amount} is unconfirmed" + (f" ({why})" if why else "")


def settle_command(tenant: str, causes: Causes) -> str:
    """Return the command that removes the tenant's unconfirmed costs with these causes. Tenant "" means all tenants.

    It names no budget, because an outage usually hits several. ``--reason`` is last, so a truncated command fails.
    """
    selection = f" --cause {','.join(code for code, _ in causes)}" if causes else ""
    scope = f"--tenant {tenant}" if tenant else "--all-tenants"
    return f"tenure budget settle --not-billed{selection} {scope} {ADVICE_END}"


def advise(tenant: str, causes: Causes) -> str:
    return ADVICE + settle_command(tenant, causes)
