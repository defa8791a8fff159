"""The format of schedules' descriptions and of explanations: a list of clauses, with the main one first.

The separator is part of the API. Readers split at it, and never look at the words.
"""

from __future__ import annotations

from typing import NamedTuple

_SEPARATOR = "; "


def join(*clauses: str) -> str:
    return _SEPARATOR.join(filter(None, clauses))


def split(text: str) -> list[str]:
    return text.split(_SEPARATOR)


class Wording(NamedTuple):
    """A text with its brief form, which is empty if a summary leaves the text out."""

    full: str
    brief: str

    @classmethod
    def of(cls, *clauses: Wording | str) -> Wording:
        """Join clauses. A plain string is the same in both forms."""
        both = [cls(each, each) if isinstance(each, str) else each for each in clauses]
        return cls(join(*(each.full for each in both)), join(*(each.brief for each in both)))

    def then(self, sentence: str) -> Wording:
        """Append a sentence to both forms, unless it is empty."""
        return Wording(*(". ".join(filter(None, (form, sentence))) for form in self))
