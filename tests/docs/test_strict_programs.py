"""The manual's programs are strict, and no 429, crash or deploy makes them need a person more often for that."""

import re
from unittest.mock import Mock

import pytest

from tests.docs.page import block, parts
from tests.docs.reviews import assert_strict_adds_no_review
from tests.docs.test_pages import PAGES, ROOT, has_blocks

CREATES_AGENT = re.compile(r"(tenure\.|new )Agent\(")
HAS_EFFECTS = re.compile(r"tenure\.effect|\beffect\(|\.idempotent\(|tenure\.frameworks|tenure/ai")
TASK_WORKER = (ROOT / "examples/tasks/worker.py").read_text().replace("sleep(THINKING_S)", "sleep(0)")
# Each handler's source, its payload, and the start of the lines that its effect prints.
PROGRAMS = {
    "parcels": (block("../README.md", "def parcels"), None, "emailed"),
    "report": (block("../clients/python/README.md", "def report"), None, "email"),
    "remind": (block("guide/steps-and-effects.md", "something broke"), None, "send"),
    "refunds": (block("guide/approvals.md", "def refunds").replace("# call the bank here", "and print(1)"), None, "1"),
    "task": (TASK_WORKER, {"customer": "ann", "prompt": "news", "email": True}, "email"),
}


def test_every_program_with_effects_is_strict():
    pages = [name for name in PAGES if has_blocks(name) and not name.startswith("chaos/")]
    sources = {f"{name}:{part.line}": part.text for name in pages for part in parts(ROOT / name)}
    examples = [*ROOT.glob("examples/*.py"), *ROOT.glob("examples/*/*.py"), *ROOT.glob("examples/typescript/*.ts")]
    sources |= {path.name: path.read_text() for path in examples}
    acting = {name: text for name, text in sources.items() if CREATES_AGENT.search(text) and HAS_EFFECTS.search(text)}
    assert {"support_agent.py", "support.ts"} < acting.keys()
    assert [name for name, text in acting.items() if not re.search("strict=True|strict: true", text)] == []


def test_every_idempotent_example_is_safe_without_strict():
    """The references have the docstrings. An example may also state that a repeat is harmless."""
    patterns = ("README.md", "clients/*/README.md", "docs/**/*.md", "examples/*.*", "examples/typescript/*.ts")
    texts = [path.read_text() for pattern in patterns for path in ROOT.glob(pattern)]
    calls = [call for text in texts for call in re.findall(r"(?ms)\.idempotent\(.*?\);?$", text)]
    is_safe = re.compile(r'(?i)on_?owner_?loss\W+"unknown",\s+other_?errors\W+"in_?doubt"').search
    assert sum(map(bool, map(is_safe, calls))) >= 5
    assert [call for call in calls if not is_safe(call) and 'on_owner_loss="retry"' not in call] == []


@pytest.mark.gate
@pytest.mark.parametrize("handler", PROGRAMS)
def test_strict_program_needs_no_further_review(handler):
    source, payload, start = PROGRAMS[handler]

    def build(load):
        act = Mock(return_value=None)
        program = load(source, print=lambda *words, **_: act(*words) if str(words[0]).startswith(start) else None)
        return getattr(program, handler), payload, act

    assert_strict_adds_no_review(build)
