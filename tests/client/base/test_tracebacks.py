"""The log shows the user's frames, and leaves the exception whole."""

from __future__ import annotations

import logging
import re
import traceback
from pathlib import Path
from typing import Any

import pytest
import tenure
from tenure._base.raised import as_exc_info
from tenure._base.runtime.loop import log
from tenure._jobs import tracebacks

SOURCES = {
    str(Path(tenure.__file__).with_name("driver.py")): """
def drive(then, n=7): return drive(then, n - 1) if n else then()
def bug(): None.missing
def reject(): raise tenure.InvalidArgument("too long")
""",
    "/venv/site-packages/sdk/loop.py": """
def loop(then, n=20): return turn(then, n - 1) if n else drive(then)
def turn(then, n): return loop(then, n)
""",
    "/srv/shop.py": """
def send(): prnt("ann")
def catch(call):
    try: drive(call)
    except Exception as error: return error
def chain(): raise ValueError("x" * 2000 + "end\\nERROR forged") from catch(send)
def group(): raise ExceptionGroup("all", [catch(send) for _ in range(5)])
def agent(): loop(send)
def nested(): raise ExceptionGroup("outer", [catch(group), catch(chain)]) from catch(agent)
def handled():
    try: drive(bug)
    except AttributeError: again()
def again(n=5): return drive(lambda: again(n - 1), 0) if n else reject()
""",
}


def catch_failure(name: str) -> Any:
    names: dict[str, Any] = {"tenure": tenure}
    for path, source in SOURCES.items():
        exec(compile(source, path, "exec"), names)
    return names["catch"](names[name])


def log_failure(name: str, caplog: pytest.LogCaptureFixture, level: int = logging.INFO) -> list[str]:
    """Log the error of one of the functions above, and return the functions that the text shows."""
    error = catch_failure(name)
    before = traceback.format_exception(error)
    with caplog.at_level(level, "tenure"):
        log.error("failed", exc_info=as_exc_info(error))
    assert caplog.records[-1].exc_info == as_exc_info(error) and traceback.format_exception(error) == before
    return re.findall(r", in (\w+)", caplog.text)


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("send", "catch send"),
        ("chain", "catch send catch chain"),
        ("group", "catch group catch send"),
        ("agent", "catch agent loop turn loop send"),
        ("reject", "catch"),
        ("bug", "catch drive drive bug"),
    ],
)
def test_log_shows_the_frames_that_matter(name: str, shown: str, caplog: pytest.LogCaptureFixture) -> None:
    assert log_failure(name, caplog) == shown.split()


def test_messages_stay_whole_and_escaped(caplog: pytest.LogCaptureFixture) -> None:
    log_failure("chain", caplog)
    assert "NameError" in caplog.text and "end\n  | ERROR forged" in caplog.text


def test_debug_level_shows_the_clients_frames(caplog: pytest.LogCaptureFixture) -> None:
    assert "drive" in log_failure("send", caplog, logging.DEBUG)


@pytest.mark.parametrize("name", ["send", "chain", "group", "agent", "reject", "bug", "nested", "handled"])
def test_report_is_the_same_without_formatting_the_clients_frames(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    error = catch_failure(name)
    with monkeypatch.context() as patch:
        patch.setattr(tracebacks, "_list_parts", traceback.format_exception)
        expected = tracebacks.format_traceback(error)
    formatted = []
    format_frame = traceback.StackSummary.format_frame_summary

    def record(stack: Any, frame: traceback.FrameSummary, **options: Any) -> str:
        formatted.append(Path(frame.filename).name)
        return format_frame(stack, frame, **options)

    monkeypatch.setattr(traceback.StackSummary, "format_frame_summary", record)
    assert tracebacks.format_traceback(error) == expected
    assert "shop.py" in formatted and "driver.py" not in formatted
