"""Wrapped text keeps its words whole, and a wrapped command runs as the original does."""

import subprocess

import pytest

from sidecar.text import display
from sidecar.text.wrapping import shorten, width, wrap

LINK = "https://wiki.example/runbooks/nightly-bill?section=first-steps"
SENTENCE = f"why       the run's agent stopped at 2026-03-29 07:00:00Z; see 'tenure job ls' and {LINK} 漢字 漢字"


@pytest.mark.parametrize("columns", [20, 40, 64, 80, 100])
def test_a_line_breaks_only_between_words(columns):
    lines = wrap(SENTENCE, columns)
    assert " ".join(lines).split() == SENTENCE.split()
    for whole in (LINK, "2026-03-29 07:00:00Z", "'tenure job ls'"):
        assert any(whole in line for line in lines)
    assert all(width(line) <= columns for line in lines) == (columns > len(LINK))
    assert all(line.startswith(" ") for line in lines[1:]), "users' text must not pass for a line of its own"


@pytest.mark.process
@pytest.mark.parametrize("label", ["", "  ", "    preview ", "do        ", "To undo it: "])
def test_a_wrapped_command_has_the_same_arguments(label):
    arguments = ["job", "retry", "acme/a  long name " * 3, 'it\'s "done" \\ now', "new\nline ' here", "--reason", "a b"]
    command = f"tenure {' '.join(map(display.pasteable, arguments))}  # a comment that is too long for one line"
    lines = wrap(label + command, 30)
    assert len(lines) > 3
    script = "tenure() { printf '%s\\0' \"$@\"; }\n" + "\n".join(lines).removeprefix(label.rstrip())
    printed = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True, timeout=60).stdout
    assert printed.split("\0")[:-1] == arguments


def test_a_command_in_an_error_stays_under_its_label():
    lines = wrap("error     the model wrote: tenure kill --fleet", 40)
    assert lines == ["error     the model wrote:", "          tenure kill --fleet"]


@pytest.mark.parametrize(("columns", "expected"), [(20, "run r1234 on host-17"), (19, "run r1234 on …"), (4, "…")])
def test_shortening_drops_whole_words(columns, expected):
    assert shorten("run r1234 on host-17", columns) == expected


def test_overlong_word_is_cut_unless_it_is_a_link():
    assert shorten("failed: " + "余额不足" * 9, 18) == "failed: 余额不足 …"
    assert shorten("open http://127.0.0.1:8322/", 18) == "open …"
