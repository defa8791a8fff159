"""The user's frames survive both the client's cut and the story's summary."""

import pytest
from tenure._jobs.tracebacks import TRACEBACK_BYTES_MAX, format_traceback

from sidecar.story.tracebacks import summarize

INSTALLED = "/venv/lib/python3.11/site-packages"
LIBRARY = """
def down(n, then): return across(n - 1, then) if n else then()
def across(n, then): return down(n, then)
def send(): raise OSError("reset")
def plain(tool): down(60, tool)
def chain(tool):
    try: down(60, tool)
    except OSError as error: raise ValueError("tool failed\\nsee the manual") from error
def group(tool):
    try: chain(tool)
    except ValueError as error: caught = error
    raise ExceptionGroup("tasks", [caught, KeyError("id")])
"""
APPLICATION = """
def refund(): down(60, send)
def handler(framework):
    try: framework(refund)
    except Exception as error: return error
"""
ERRORS = {
    "plain": ["OSError: reset"],
    "chain": ["ValueError: tool failed"],
    "group": ["ValueError: tool failed", "KeyError: 'id'"],
}


@pytest.mark.parametrize("directory", ["/srv", INSTALLED])
@pytest.mark.parametrize("shape", ERRORS)
def test_python_keeps_own_frames_and_error(directory, shape):
    names = {}
    exec(compile(LIBRARY, f"{INSTALLED}/sdk/core.py", "exec"), names)
    exec(compile(APPLICATION, f"{directory}/shop/jobs.py", "exec"), names)
    reported = format_traceback(names["handler"](names[shape]))
    assert "omitted" in reported and len(reported) <= TRACEBACK_BYTES_MAX
    assert summarize(reported) == ["shop/jobs.py:4 in handler", "shop/jobs.py:2 in refund", *ERRORS[shape]]


@pytest.mark.parametrize("directory", ["file:///srv", "/usr/lib/node_modules"])
def test_node_keeps_own_frames_and_cause(directory):
    stack = f"""TypeError: fetch failed
    at Client.send ({directory}/shop/node_modules/@acme/sdk/index.js:9:1)
    at async refund ({directory}/shop/tools.js:7:3)
Caused by: Error: reset
    at Socket.emit (node:events:5:2)
    at {directory}/shop/main.js:3:1"""
    frames = ["shop/main.js:3", "shop/tools.js:7 in refund"]
    assert summarize(stack) == [*frames, "TypeError: fetch failed", "Caused by: Error: reset"]
