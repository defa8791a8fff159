"""Durations as users write them."""

import pytest

from sidecar.text import durations


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("1.5h", "90m"), ("0.5 s", "500ms"), ("PT5M", "5m"), ("PT1H30M", "1h30m"), ("P1DT2H", "1d2h"), ("5 min", "5m"),
        ("P1M", ""), ("P", ""), ("1.5", ""), ("soon", ""),
    ],
)  # fmt: skip
def test_foreign_duration_format_gets_suggestion(text: str, meant: str) -> None:
    with pytest.raises(ValueError, match="is not a number with its unit") as caught:
        durations.parse_duration(text)
    assert str(caught.value).partition("; did you mean ")[2] == (f"{meant}?" if meant else "")
