"""Reads the sentences that the core and the clients have stored in the replicated state.

A handler can write any error, so an error may be shortened here, but nothing may be decided from it.
"""

from __future__ import annotations

import re

from sidecar.core.jobs.reasons import ADVICE_END

# The reason that a client gives for a trigger if its caller gives none.
DEFAULT_TRIGGER_REASON = "triggered by a program"

# The core's sentences about budgets and caps. "$" stands for an amount.
_SENTENCES = (
    r"has $ left of $( after this tenant's overrun of $)?, this run needs about $(, other runs have reserved $)?",
    r"$ of $ per \w+ is spent",
    r"; $ is unconfirmed",
    r"lets this attempt spend $, and it needs at least $",
    r"is $\. Earlier attempts have spent $(, and lost attempts may have spent $)?",
)
WITH_AMOUNTS = "|".join(_SENTENCES).replace("$", r"\$[\d,]*\d(\.\d+)?")


def without_command(error: str) -> str:
    """Remove the suggested CLI commands from a client's error about an effect whose outcome is unknown.

    The commands may be truncated or outdated. The sentence that introduces them is removed too.
    """
    if " is in doubt" in error:
        error = error.partition(" If it happened, run `")[0]
    return without_code(cut_command(error, "…"))


def without_storage_advice(error: str) -> str:
    """Remove a client's advice about a result that cannot be stored, so that the error ends with its cause."""
    return re.sub(r"\. (The limit is fixed|Return plain data)[^)]*", "", error)


def unwrap_doubt(error: str) -> str:
    """Remove the word with which a client wraps the error of an effect in doubt."""
    return re.sub(r"^interrupted \((.*?)\)?\Z", r"\1", error, flags=re.DOTALL)


def is_about_doubt(error: str) -> bool:
    """Return whether an error looks like a client's own words for a doubt. Use it only to shorten output."""
    return error.startswith("RecordUnknown")


def without_code(text: str) -> str:
    """Remove a reason code such as " (RECORD_UNKNOWN)" from the end of each line, even before a closing quote."""
    return re.sub(r" \((RECORD|APPROVAL)_[A-Z]+\)(?=['\"]?$)", "", text, flags=re.MULTILINE)


def cut_command(error: str, ellipsis: str) -> str:
    """Replace the command that a client's error suggests, and all that follows it, with ``ellipsis``."""
    before, command, _ = error.partition("tenure dedup resolve")
    return before + ellipsis if command else error


def without_advice(text: str, instead: str = "") -> str:
    """Replace a budget's advice with ``instead``, because the command in it may be outdated or truncated.

    The text reads like "$1 is unconfirmed (1 call timed out). If the unconfirmed cost ... --reason '...'".
    """
    before, found, rest = text.partition("). If the unconfirmed")
    if not found:
        return text
    _, _, after = rest.partition(ADVICE_END)
    return f"{before}){instead}{after}"


def who_deferred(detail: str) -> str:
    """Return the agent whose deferral made an occurrence miss its starting deadline, or "" for another detail."""
    before, _, agent = detail.partition("not now, said ")
    return "" if before else agent
