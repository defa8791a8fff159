"""The fast way to write YAML gives what the library gives."""

from __future__ import annotations

import re

import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

from sidecar.files import job_yaml

WORDS = st.text(alphabet="aN1-./:@ #*%,=+_'\n", max_size=8) | st.sampled_from(
    [
        "yes",
        "No",
        "null",
        "1e3",
        "0x1",
        "2026-01-01",
        "*/5 * * * *",
        "a: b",
        "a #b",
        "https://example.org/r",
        "=",
        "<<",
        "-",
        "",
    ]
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | WORDS | st.text(max_size=6),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=10,
)


@pytest.mark.gate
@settings(deadline=None, max_examples=300)
@example(value=[{"a": [[1, {"b": "x\ny"}], []], "c": {}}])
@example(value="\xad")
@example(value={"a": "Well, wait...", "b": ["more..."], "c": "x\n...\n", "d": "x\ny...", "e": "x...\n\n"})
@given(value=VALUES)
def test_fast_dump_matches_pyyaml(value: object) -> None:
    expected = yaml.dump(value, Dumper=job_yaml._dumper(), sort_keys=False, allow_unicode=True, width=100_000)
    expected = re.sub(r"(?m)^\.\.\.\n\Z", "", expected)
    # The one intended difference: the library writes some invisible characters unescaped.
    expected = job_yaml._INVISIBLE.sub(lambda found: f"\\u{ord(found[0]):04x}", expected)
    assert job_yaml.dump(value) == expected
    assert yaml.safe_load(job_yaml.dump(value)) == value
