"""The manual's programs need a person only after a crash inside an effect, and not after a 429 or a deploy."""

from unittest.mock import Mock

import pytest

from tests.docs.page import block
from tests.docs.reviews import assert_no_avoidable_review
from tests.docs.test_pages import ROOT

TASK_WORKER = (ROOT / "examples/tasks/worker.py").read_text().replace("sleep(THINKING_S)", "sleep(0)")
# Each handler's source, its payload, and the start of the lines that its effect prints.
PROGRAMS = {
    "parcels": (block("../README.md", "def parcels"), None, "emailed"),
    "report": (block("../clients/python/README.md", "def report"), None, "email"),
    "remind": (block("guide/steps-and-effects.md", "something broke"), None, "send"),
    "refunds": (block("guide/approvals.md", "def refunds").replace("# call the bank here", "and print(1)"), None, "1"),
    "task": (TASK_WORKER, {"customer": "ann", "prompt": "news", "email": True}, "email"),
}


@pytest.mark.gate
@pytest.mark.parametrize("handler", PROGRAMS)
def test_program_needs_no_avoidable_review(handler):
    source, payload, start = PROGRAMS[handler]

    def build(load):
        act = Mock(return_value=None)
        program = load(source, print=lambda *words, **_: act(*words) if str(words[0]).startswith(start) else None)
        return getattr(program, handler), payload, act

    assert_no_avoidable_review(build)
