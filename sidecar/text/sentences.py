"""Reads the few facts that the API has only inside a sentence.

The sentences are stored, or come from sidecars and clients of released versions, so their wording cannot change. Each
function reads one of them. The stored reasons of occurrences have their own parser, core/jobs/reasons.py.

A handler can write any error, so an error may be shortened here, but nothing may be decided from it.
"""

from __future__ import annotations

import re

from sidecar.text.redacted import cut_command


def without_command(error: str) -> str:
    """Remove the suggested CLI commands from a client's error about an effect whose outcome is unknown.

    The commands may be truncated or outdated. The sentence that introduces them is removed too.
    """
    if " is in doubt" in error:
        error = error.partition(" If it happened, run `")[0]
    return without_code(cut_command(error, "…"))


def unwrap_doubt(error: str) -> str:
    """Remove the word with which a client wraps the error of an effect in doubt."""
    return re.sub(r"^interrupted \((.*?)\)?\Z", r"\1", error, flags=re.DOTALL)


def is_about_doubt(error: str) -> bool:
    """Return whether an error looks like a client's own words for a doubt. Use it only to shorten output."""
    return error.startswith("RecordUnknown")


def without_code(text: str) -> str:
    """Remove a reason code such as " (RECORD_UNKNOWN)" from the end of each line, even before a closing quote."""
    return re.sub(r" \((RECORD|APPROVAL)_[A-Z]+\)(?=['\"]?$)", "", text, flags=re.MULTILINE)


def without_repeats(explanation: str) -> str:
    """Remove from an occurrence's explanation what its state, its error and its attempts show. Other text stays."""
    error = r""" with (?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|an error)"""
    for repeat in (
        f"; the last attempt ended{error}",
        f"(?:(?<= ended)|(?<= deferred it)){error}",
        r"; it (is held for review|waits) until (every \w+ is settled|an operator resolves it)",
        r"; it stays queued, and is held for review if it has not started in \d+ d( \d+ h)?",
        r", \d+ [a-z ]+ \(not counted\)",
        r"; 0 of \d+ attempts are used up",
        r"^(succeeded|failed|cancelled|skipped|missed|held( for review)?|it waits for the budget)([:;.] |$)",
        r"^an effect is in doubt([;.] |$)",
    ):
        explanation = re.sub(repeat, "", explanation)
    return explanation


def without_retry_from_step(advice: str) -> str:
    return re.sub(r"(?<=not repeated\.) .*, retry from that step\.$", "", advice)


def clauses(text: str) -> list[str]:
    """Split the description of a schedule, or the explanation of an occurrence. The main clause comes first."""
    return text.split("; ")


def is_moved_from_gap(clock_change: str) -> bool:
    """Return whether a due time stands for a local time that a clock change skips."""
    return "in the gap" in clock_change


def after_field(message: str, field: str) -> str:
    """Return the rest of an error message whose subject is ``field``, or "" if it has another subject."""
    return message.removeprefix(field) if message.startswith(f"{field} is ") else ""


def for_cli(message: str) -> str:
    """Reword an error of the client or of gRPC, so that it names the CLI's options."""
    if "Deadline Exceeded" in message:
        return "the request timed out; --timeout allows more time"
    return message.replace(" or connect(address)", " or --address")
