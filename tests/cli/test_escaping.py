"""Text from agents, programs and models is escaped: it neither moves the cursor nor looks like Tenure's advice."""

from __future__ import annotations

import io
import json
import logging

import pytest
import tenure
import yaml
from hypothesis import given
from hypothesis import strategies as st
from tenure._base.runtime import loop
from tenure.v1 import job_pb2, watch_pb2

from sidecar.cli.cluster import status
from sidecar.cli.jobs import explain
from sidecar.cli.terminal import output
from sidecar.cli.terminal.target import Target
from sidecar.dev import view
from sidecar.observability import logs
from sidecar.story.story import build_story
from sidecar.text import display

ADVICE = "do        tenure kill --fleet --reason fix"
HOSTILE = f"no stock\x1b[2J\r\x9b31m\u202e\n{ADVICE}\u2028{ADVICE}"


def test_model_text_cannot_forge_advice(capsys: pytest.CaptureFixture[str]) -> None:
    step = job_pb2.OccurrenceStep(what="run_ended", cause=HOSTILE, agent=HOSTILE, reason=HOSTILE, wall_ms=1_000)
    step.attempt = 1
    step.run_id = "r1"
    occurrence = job_pb2.Occurrence(
        tenant="t", job="j", due_wall_ms=1_000, state=job_pb2.OCCURRENCE_STATE_FAILED, error=HOSTILE, reason=HOSTILE,
        result=HOSTILE.encode(), steps=[step],
    )  # fmt: skip
    told = job_pb2.ExplainOccurrenceResponse(occurrences=[occurrence], explanation=HOSTILE)
    call = job_pb2.Call(number=1, state=job_pb2.CALL_STATE_FAILED, fatal=True)
    call.name = call.detail = call.error = call.arguments = call.traceback = HOSTILE
    stories = [build_story(occurrence, job_pb2.Job(), [], 0, [(1, call)])]
    assert stories[0].failed_call == call
    for complete in (True, False):
        output.lines(explain.explanation_lines(told, stories, "t/j", 1_000, complete=complete))
    output.print_table(("error",), [(HOSTILE,)])
    printed = capsys.readouterr().out
    assert "no stock\\x1b[2J\\r\\x9b31m\\u202e" in printed
    assert not [line for line in printed.splitlines() if line.startswith("do ") and "--fleet" in line]
    assert not [character for character in printed if character != "\n" and not character.isprintable()]


def calm(printed: str) -> bool:
    """Nothing moves the cursor, and no line gives our advice."""
    lines = [line.removeprefix("  ") for line in printed.splitlines()]
    unseen = [character for character in printed if character != "\n" and not character.isprintable()]
    return not unseen and not any(line.startswith(("do ", "tenure ")) for line in lines)


def test_json_and_yaml_escape_control_characters_losslessly(capsys: pytest.CaptureFixture[str]) -> None:
    value = {"reason": HOSTILE, "of": [f"{HOSTILE}\U000e0041\x7f"], "fine": "漢 👩\u200d🚀"}
    output.print_json(value)
    written = capsys.readouterr().out
    assert json.loads(written) == value
    assert calm(written.replace("\u200d", "")) and "漢" in written
    output.print_yaml(value)
    written = capsys.readouterr().out
    assert yaml.safe_load(written) == value
    assert calm(written.replace("\u200d", "")) and "漢" in written


@pytest.mark.parametrize("form", ["json", "console"])
def test_logged_text_cannot_forge_a_log_record(form: str) -> None:
    stream = io.StringIO()
    handlers = logging.getLogger().handlers[:]
    level = logging.getLogger().level
    try:
        logs.configure("info", form, stream)
        logs.Log("tenure.test").info("pause", reason=HOSTILE)
        try:
            raise ValueError(HOSTILE)
        except ValueError:
            logs.Log("tenure.test").exception(f"failed: {HOSTILE}")
    finally:
        logging.getLogger().handlers[:] = handlers
        logging.getLogger().setLevel(level)
    first, _, others = stream.getvalue().partition("\n")
    assert "no stock" in first
    assert calm(others)
    assert all(line.startswith(("  | ", "{", "20")) for line in others.splitlines())


def test_client_logs_and_errors_escape_control_characters() -> None:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    log = logging.getLogger("tenure")
    loop.current()
    log.addHandler(handler)
    try:
        log.warning("job %r: %s (%d)", "j", HOSTILE, 7)
        try:
            raise tenure.RecordFailed(HOSTILE, reason="RECORD_FAILED")
        except tenure.RecordFailed as error:
            assert error.message == HOSTILE  # a program may compare it
            assert calm(str(error))
            log.exception("the handler failed: %s", error)
    finally:
        log.removeHandler(handler)
    assert calm(stream.getvalue())
    assert "job 'j': no stock\\x1b[2J" in stream.getvalue()
    assert all(line.startswith(("job", "the handler", "  | ")) for line in stream.getvalue().splitlines())


def test_a_long_answer_is_readable_and_does_not_flood_the_terminal() -> None:
    assert display.foreign(display.content(b"one\ntwo"), 10) == "one\n          | two"
    for long in (b"word " * 180_000, b"\xff" * 900_000):
        assert len(display.content(long)) < 10_100
        assert display.content(long).endswith("… (900,000 bytes; use --json for the full content)")


def test_event_is_printed_on_one_escaped_line(capsys: pytest.CaptureFixture[str]) -> None:
    event = tenure.Event(1, tenure.EventKind.SWITCH_SET, 60, "t", "j", "", 0, 0, "", HOSTILE, HOSTILE, 1, 1)
    status.print_event(Target(), event)
    (line,) = capsys.readouterr().out.splitlines()
    shown_by_dev = view.event_line(watch_pb2.Event(subject=HOSTILE, reason=HOSTILE))
    assert calm(line) and calm(shown_by_dev) and len(shown_by_dev.splitlines()) == 1


@given(text=st.text(max_size=60))
def test_untrusted_text_is_indented_or_kept_on_one_line(text: str) -> None:
    first, *others = display.foreign(f"x{text}", 4).split("\n")
    assert first.startswith("x") and all(line.startswith("    ") for line in others)
    assert len(display.one_line(text).splitlines()) <= 1


@given(text=st.text(alphabet="äß漢 字-,.\u00a0👩\u200d🚀é", max_size=20))
def test_ordinary_text_is_left_alone(text: str) -> None:
    assert display.foreign(text) == display.one_line(text) == text
