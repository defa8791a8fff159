"""The history of one occurrence, as the receivers, the handler and the operator have seen it."""

from __future__ import annotations

from typing import Literal

import msgspec

Kind = Literal[
    # The services. An answer is unique, and starts with its fault if it is an error.
    "answered",
    "received",
    "unstorable",
    "shrunk",
    "killed",
    "stopping",
    # The handler: a call, its outcome, and the handler's own outcome.
    "called",
    "saw",
    "ended",
    "computed",  # the function of an outer call has run to this outcome
    "fell_back",  # an `except` block has dealt with this error. Its value is "effect" if it has one, or "step"
    "instead",  # the call is part of the fallback for a timeout. Its answer is "except-ERROR" or "flag-ERROR"
    "lacked",  # the call has returned, and its customer's total lacks what its function adds
    "chose",  # by unrecorded data. Its answer is "yes" or "no", and a race that ends in time has "yes"
    # An idempotent function has run for the amount in its value, or the handler has called it for that amount.
    "refunded",
    "requested",  # its answer is the amount in the result, "mismatch" or "unknown"
    # An agent. It has read its state, whose sorted form is the value, has finished a loop, or runs tools in threads.
    "read",
    "finished",
    "overlapped",
    # The operator.
    "settled",
    "accepted",  # a hold: its `Subject`, the try that it stands for, its own key, and its explanation
    "allowed",  # the call whose merge the preceding event has answered is to happen once more
    "declined",  # likewise. The inputs have really changed, so the occurrence stays held
    "approved",
    "denied",
    "evicted",
    "dropped",
    "retried",
    "noticed",  # its answer is "state" or "prompt"
    # The last event. Its answer is what Tenure has said about a success.
    "succeeded",
    "failed",
    "held",  # the operator has declined a hold, or the checker has cut the history at its first one
    "withheld",  # it has failed, and has asked nobody for the approval that it needs
    "stuck",
]

# An accepted hold allows a new path, one new effect, a merge of identical effects, other inputs, or a lost change.
Subject = Literal["path", "effect", "merge", "inputs", "state"]

# The errors that every `except` of a generated handler catches, and all errors. Tenure's own are "other".
EXPECTED_ERRORS = ("reject", "denied", "batch")
ERRORS = (*EXPECTED_ERRORS, "defer", "lose", "time_out", "other")
DOUBTS = ("lose", "time_out")


class Event(msgspec.Struct, frozen=True):
    attempt: int
    kind: Kind
    function: str = ""
    site: str = ""
    value: str = ""
    answer: str = ""

    @property
    def call(self) -> tuple[str, str, str]:
        return self.function, self.site, self.value
