"""Compares the system prompts of loops. The part that is built inside the run is input, and the rest is code."""

from __future__ import annotations

import re
import time
from typing import NamedTuple

from tenure._inspection.identity.arguments import digest

DAY_S = 86_400

# A loop's key omits exactly these times, so the pattern must never change.
_TIMES_IN_KEYS = re.compile(r"\b\d{4}-\d\d-\d\dT?|\d{1,2}:\d\d(:\d\d(\.\d+)?)?|\b\d{10}\.\d+")
_MONTH = (
    r"(?:January|February|March|April|May|June|July|August|September|October|November|December"
    r"|(?:Jan|Feb|Mar|Apr|Jun|Jul|Aug|Sept?|Oct|Nov|Dec)\.?)"
)
_DAY = r"\d{1,2}(?:st|nd|rd|th)?"
_WEEKDAY = r"(?:(?:Mon|Tues|Wednes|Thurs|Fri|Satur|Sun)day|Mon|Tue|Wed|Thu|Fri|Sat|Sun)"
DATES = re.compile(
    rf"\b(?:{_WEEKDAY},? )?(?:\d{{4}}[-/]\d\d[-/]\d\dT?|\d{{1,2}}[./]\d{{1,2}}[./]\d{{4}}\b"
    rf"|(?:{_MONTH} {{1,2}}{_DAY}|{_DAY} {_MONTH})\b(?:,? \d{{4}}\b)?)(?:,? \(?{_WEEKDAY}\b)?"
)
CLOCKS = re.compile(r"\d{1,2}:\d\d(?::\d\d(?:\.\d+)?)?(?:\s?[AaPp][Mm]\b)?")
_TIMESTAMPS = re.compile(r"\b(\d{10})(?:\d{3}|\.\d+)?\b")


class PromptDigests(NamedTuple):
    """The digests of a prompt's parts. The first two omit all times. An empty part has an empty digest."""

    whole: str = ""
    built: str = ""
    dates: str = ""


class Prompt(NamedTuple):
    text: str = ""
    # The parts of the text that functions or the arguments of this call have supplied.
    built: str = ""
    # True unless the agent is known to have been built outside the run. Its constant prompt is then input too.
    is_agent_new: bool = False

    @property
    def has_input(self) -> bool:
        return bool(self.text if self.is_agent_new else self.built)

    def digest_for_key(self) -> str:
        return digest(_TIMES_IN_KEYS.sub("", self.text))[:32]

    def list_clocks(self) -> list[str]:
        """Return the times of day and the Unix times that `digest_parts` omits."""
        text = DATES.sub("", self.text)
        numbers = _TIMESTAMPS.finditer(CLOCKS.sub("", text))
        return CLOCKS.findall(text) + [each.group() for each in numbers if not _omit_if_now(each)]

    def digest_whole(self) -> str:
        return _digest_part(_without_times(self.text))

    def digest_dates(self) -> str:
        return _digest_part(" ".join(DATES.findall(self.text)))

    def digest_parts(self) -> PromptDigests:
        return PromptDigests(self.digest_whole(), _digest_part(_without_times(self.built)), self.digest_dates())


def _digest_part(text: str) -> str:
    return digest(text)[:32] if text else ""


def _without_times(text: str) -> str:
    return _TIMESTAMPS.sub(_omit_if_now, CLOCKS.sub("", DATES.sub("", text)))


def _omit_if_now(number: re.Match[str]) -> str:
    """Drop a Unix time within a day of now. Keep any other number, which may be an account or a phone number."""
    unix_seconds = int(number[1])
    is_recent = abs(unix_seconds - time.time()) < DAY_S
    return "" if is_recent else number.group()
