"""The description of a cron expression."""

import re

from sidecar.scheduling.cron import pattern


def test_ordinal_numbers_have_english_endings() -> None:
    expressions = ("0 0 11,12,13,21,22,23,31 * *", "*/42 */23 * * *", "0 0 21-22 * *", "0 0 31 1 *")
    words = " ".join(pattern(each).words for each in expressions)
    assert set(re.findall(r"\d+[a-z]+", words)) == {"11th", "12th", "13th", "21st", "22nd", "23rd", "31st", "42nd"}
