"""The errors that a metered client has read in responses with status 200, and the exceptions that they cause.

The client raises such an error, unless the SDK does. A framework or the handler may replace that exception with one
that has no link to it. So any exception counts while the error *stands*: until a request that started after it has been
answered. For an exception that carries or quotes the error, it stands after that too.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tenure._base import errors
from tenure._base.credentials import mask_error
from tenure._jobs.library_errors.provider_errors import causes_of, classify, judge_body_error
from tenure._jobs.library_errors.rejections import rejection_in
from tenure._jobs.library_errors.retry_after import attribute, status_of

QUOTE_LENGTH_MIN = 10
SHOWN_LENGTH_MAX = 500


class BodyError(Exception):
    """An error inside a response with status 200, in the form that provider_errors.py reads."""

    status_code = 200

    def __init__(self, body: dict[str, Any], url: str) -> None:
        super().__init__(body, url)
        self.body = body
        self.url = url
        self.kind = judge_body_error(body)
        self.is_overtaken = False  # True once a later request of the run has been answered, as after a fallback

    def __str__(self) -> str:
        # The error's other fields can quote the prompt.
        reason = ": ".join(str(self.body[key]) for key in ("code", "type", "message") if self.body.get(key))
        return (
            "the model's provider reports an error in a response with status 200, so its answer is missing or "
            f"incomplete: {mask_error(reason)[:SHOWN_LENGTH_MAX]!r}. Send the request again, or let the run retry"
        )

    def stands_for(self, error: BaseException) -> bool:
        return not self.is_overtaken or any(map(self._is_shown_by, causes_of(error)))

    def _is_shown_by(self, error: BaseException) -> bool:
        quotes = map(str, (self.body.get("message"), self.body.get("code"), self.body))
        is_quoted = any(len(each) >= QUOTE_LENGTH_MIN and each in str(error) for each in quotes)
        return is_quoted or attribute(error, "body") == self.body


def find_temporary_cause(error: BaseException, read: Sequence[BodyError]) -> BodyError | None:
    """Return the latest error that stands for an exception, or None unless only temporary ones stand for all of it."""
    relevant: list[BodyError] = []
    for member in errors.flatten_group(error):
        try:
            relevant = [each for each in read if each.stands_for(member)]
            if not relevant or any(each.kind != "temporary" for each in relevant) or _has_own_meaning(member):
                return None
        except Exception:  # noqa: BLE001 - a malformed error must not replace the original one
            return None
    return relevant[-1]


def _has_own_meaning(error: BaseException) -> bool:
    """Return whether an exception is a cancellation, or comes from one of Tenure's own or from a rejection."""
    chain = list(causes_of(error))  # It ends at a group, or before one of Tenure's own exceptions.
    if not chain or not isinstance(error, Exception) or rejection_in(error):
        return True
    verdict = classify(error)
    if (verdict is not None and verdict.permanent) or any(400 <= (status_of(each) or 0) < 500 for each in chain):
        return True
    last = chain[-1]
    if isinstance(last, BaseExceptionGroup):
        return any(map(_has_own_meaning, last.exceptions))
    return last.__cause__ is not None
