"""Decides from the evidence about one try of an effect whether it may be tried again.

It has no I/O. error_policy.py gathers the evidence, and clients/conformance/errors.json has cases of each rule.

Rules
  * word: `NotDone` and a tool's answer are the author's own word, and always count.
  * rejection: A rejection or a stop says nothing about a write that Tenure cannot see, such as an INSERT before the
    request. It therefore counts only with ``one_write``.
  * unrecognized: With ``one_write``, rejected writes are proof even if the exception is of an unknown kind.
  * unknown: Nothing else is proof, whatever the options say.
  * retried: A write that was repeated after an unknown outcome is in doubt despite its success.
  * repeats: ``in_doubt="repeat"`` and a lookup allow another try, so any rejection counts, and a retry is no doubt.
"""

from __future__ import annotations

from enum import Enum


class Evidence(Enum):
    STATED = "stated"  # The function itself has raised `NotDone`, or an operator has settled the same stop.
    ANSWERED = "answered"  # A tool has raised an answer for its model, and no write was seen.
    STOPPED = "stopped"  # An inner call's approval, or a tool's `NotNow`, has ended it, and no write was seen.
    REJECTED = "rejected"  # The error is a clear rejection, and nothing that was seen may have acted.
    WRITES_REJECTED = "writesRejected"  # The error is unrecognized. Writes were seen, and all were clearly rejected.
    NONE = "none"  # any other error
    RETRIED = "retried"  # It has a result, but has repeated a write that is not idempotent after an unknown outcome.


class Verdict(Enum):
    DONE = "done"
    NOT_DONE = "notDone"
    REPEATABLE = "repeatable"  # It may have happened, and may still be tried again.
    IN_DOUBT = "inDoubt"


def decide_verdict(evidence: Evidence, *, has_one_write: bool, may_repeat: bool) -> Verdict:
    match evidence:
        case Evidence.RETRIED:
            return Verdict.DONE if may_repeat else Verdict.IN_DOUBT
        case Evidence.STATED | Evidence.ANSWERED:
            return Verdict.NOT_DONE
        case Evidence.STOPPED | Evidence.REJECTED if has_one_write or may_repeat:
            return Verdict.NOT_DONE
        case Evidence.WRITES_REJECTED if has_one_write:
            return Verdict.NOT_DONE
    return Verdict.REPEATABLE if may_repeat else Verdict.IN_DOUBT
