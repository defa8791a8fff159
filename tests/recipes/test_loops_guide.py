"""The first example of docs/guide/agent-loops.md, with real replicas."""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.docs.page import Part, block
from tests.docs.reader import BIN, ROOT, Reader

pytest.importorskip("pydantic_ai", reason="make test-frameworks")
pytestmark = pytest.mark.process


async def test_killed_loop_continues_without_second_refund() -> None:
    steps = [
        ("save", "support.py"),
        ("python", block("guide/agent-loops.md", "from pydantic_ai")),
        ("start", block("guide/agent-loops.md", "tenure dev")),
        ("says", "job tickets, running on"),
        ("terminal", "second"),
        ("sh", block("guide/agent-loops.md", "tenure job trigger")),
        ("terminal", "first"),
        ("says", "tracking order 0"),
        ("key", "h"),
        ("says", r"(?s)(agent-\d) \| refunded order 0.*killed \1.*tracking order 0.*answered"),
    ]
    with TemporaryDirectory(prefix="t-") as directory:  # short, as the path of a socket has a limit
        reader = Reader(ROOT / "docs/guide/agent-loops.md", Path(directory))
        reader.environment["PATH"] = f"{BIN}:{os.environ['PATH']}"
        await reader.work_through(Part(kind, text, 1) for kind, text in steps)
    assert reader.here.output.count("refunded order") == 1
