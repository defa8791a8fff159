"""The journal's facts about failed and waiting calls, for the rule Dropped effect of decisions.py."""

from __future__ import annotations

from collections.abc import Container, Mapping

from tenure._durable.journal.entries import Entry, Outcome
from tenure._durable.journal.journal import Journal

__all__ = ["find_needless_fallbacks", "note_unfinished"]

FALLBACKS_MAX = 10  # in a row


def note_unfinished(journal: Journal, uncaught: Container[Entry], asked: Mapping[str, bool]) -> None:
    """Record how the attempt leaves its calls. ``asked`` tells for each waiting call's id whether it has job scope."""
    own = journal.list_own()
    succeeded = {each.group for each in own if each.outcome == Outcome.RESULT}
    # A bound error is raised again, so only the others can take the next attempt to another branch.
    retried = [each for each in own if each.has_failed and not each.bound and each.group not in succeeded]
    for entry in own:
        if entry.call in asked:
            entry.asked_token = journal.token
            entry.job_scope = asked[entry.call]
        # An inner call whose error has ended its enclosing call is already marked for a retry.
        elif entry.has_failed or entry.outcome == Outcome.RETRY:
            entry.uncaught = entry in uncaught
            before = (each.group for each in retried[-FALLBACKS_MAX:] if each.ended < entry.started)
            entry.after_errors = "/".join(before) if entry.uncaught else ""
        else:
            continue
        journal.amend(entry)


def find_needless_fallbacks(journal: Journal) -> set[str]:
    """Return the ids of the calls that followed the error of a call which has since succeeded."""
    entries = journal.entries.values()
    succeeded = {each.group for each in entries if each.outcome == Outcome.RESULT}
    return {each.call for each in entries if not succeeded.isdisjoint(each.after_errors.split("/"))}
