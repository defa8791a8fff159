"""The errors that a metered client has read in responses with status 200, and the exceptions that they cause.

An SDK often returns such a response as an answer, and the handler then fails on its missing parts. Nothing links that
exception to the response, so it counts only if it quotes the error or is typical of a missing answer.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from traceback import extract_tb
from typing import Any

from tenure import errors
from tenure._base.library_errors.provider_errors import causes_of, judge_body_error
from tenure._base.library_errors.retry_after import attribute, status_of

__all__ = ["BodyError", "find_temporary_cause"]

QUOTE_LENGTH_MIN = 10
_ANSWER_FIELD = re.compile(r"choices|candidates|content|output|usage|\.(data|text|parsed|tool_calls)\b")
# These are matched against "CLASS: MESSAGE".
_MISSING_VALUE = re.compile(r"(Type|Attribute)Error: .*NoneType|IndexError")
_MISSING_ANSWER = re.compile(
    r"KeyError: '(choices|candidates|content|output|usage)'|.*(`response\.completed`|No embedding data|no choices)"
)
_UNREADABLE_ANSWER = re.compile(
    r"UnexpectedModelBehavior|Model(Behavior|InvalidResponse)Error|APIResponseValidationError"
)
_UNREADABLE_TEXT = re.compile(
    r"JSONDecodeError|TypeError: the JSON.*NoneType|ValidationError: .*json_(invalid|type)|OutputParserException",
    re.DOTALL,
)


class BodyError(Exception):
    """An error in the form that provider_errors.py reads. It is never raised."""

    status_code = 200

    def __init__(self, body: dict[str, Any], url: str, *, has_output: bool) -> None:
        super().__init__()
        self.body = body
        self.url = url
        self.kind = judge_body_error(body)
        self.is_overtaken = False  # True once a later request of the run has been answered, as after a fallback
        self._has_output = has_output

    def explains(self, error: BaseException) -> bool:
        chain = list(causes_of(error))
        is_from_other_response = any(400 <= (status_of(each) or 0) < 500 for each in chain)
        return not is_from_other_response and any(map(self._is_shown_by, chain))

    def _is_shown_by(self, error: BaseException) -> bool:
        text = f"{type(error).__name__}: {error}"
        quotes = [str(self.body.get(name)) for name in ("message", "code", "type")] + [str(self.body)]
        if any(len(each) >= QUOTE_LENGTH_MIN and each in text for each in quotes):
            return True
        if attribute(error, "body") == self.body or _MISSING_ANSWER.match(text):
            return True
        if _UNREADABLE_TEXT.match(text):
            return self._has_output and not self.is_overtaken
        if _MISSING_VALUE.match(text):
            line = "".join(frame.line or "" for frame in extract_tb(error.__traceback__, -1))
            if self.is_overtaken:  # A good answer can lack any other field too.
                return isinstance(error, TypeError) and "choices" in line and "subscriptable" in text
            return not line or bool(_ANSWER_FIELD.search(line))
        return bool(_UNREADABLE_ANSWER.match(text)) and not self.is_overtaken


def find_temporary_cause(error: BaseException, read: Sequence[BodyError]) -> BodyError | None:
    """Return the latest error that explains an exception, or None unless only temporary errors explain all of it."""
    causes: list[BodyError] = []
    for member in errors.flatten_group(error):
        try:
            causes = [each for each in read if each.explains(member)]
        except Exception:  # noqa: BLE001 - a malformed error must not replace the original one
            return None
        causes = [each for each in causes if not each.is_overtaken] or causes
        if not causes or any(each.kind != "temporary" for each in causes):
            return None
    return causes[-1]
