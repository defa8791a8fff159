"""The manual's programs are strict, and no 429, crash or deploy makes them need a person more often for that."""

import re
from unittest.mock import Mock

import pytest

from scripts.source_files import list_source_files
from tests.docs.page import block, parts
from tests.docs.reviews import assert_strict_adds_no_review
from tests.docs.test_pages import PAGES, ROOT, has_blocks

CREATES_AGENT = re.compile(r"(?:tenure\.|new )Agent\((?:[^()]|\([^()]*\))*\)")
ACTS = re.compile(r"\.job\(|tenure\.effect|\beffect\(|\.idempotent\(|tenure\.frameworks|tenure/ai")
IS_STRICT = re.compile("strict=True|strict: true")
TASK_WORKER = (ROOT / "examples/tasks/worker.py").read_text().replace("sleep(THINKING_S)", "sleep(0)")
# Each handler's source, its payload, and the start of the lines that its effect prints.
PROGRAMS = {
    "parcels": (block("../README.md", "def parcels"), None, "emailed"),
    "report": (block("../clients/python/README.md", "def report"), None, "email"),
    "remind": (block("guide/steps-and-effects.md", "something broke"), None, "send"),
    "refunds": (block("guide/approvals.md", "def refunds").replace("# call the bank here", "and print(1)"), None, "1"),
    "task": (TASK_WORKER, {"customer": "ann", "prompt": "news", "email": True}, "email"),
}


def find_acting_agents(blocks: list[str]) -> list[str]:
    """Return the calls that create an agent with a job or an effect. Fragments extend a page's first agent."""
    programs = [text for text in blocks if CREATES_AGENT.search(text)]
    if programs:
        programs[0] += "\n".join(text for text in blocks if text not in programs)
    return [call for text in programs if ACTS.search(text) for call in CREATES_AGENT.findall(text)]


def test_every_agent_with_job_or_effect_is_strict():
    pages = [name for name in PAGES if has_blocks(name)]
    sources = {name: [part.text for part in parts(ROOT / name) if part.is_block] for name in pages}
    examples = [path for path in list_source_files() if path.is_relative_to(ROOT / "examples")]
    sources |= {str(path.relative_to(ROOT)): [path.read_text()] for path in examples if path.suffix in (".py", ".ts")}
    agents = [(name, call) for name, blocks in sources.items() for call in find_acting_agents(blocks)]
    assert {"README.md", "examples/digest_agent.py", "examples/typescript/support.ts"} < dict(agents).keys()
    assert [(name, call) for name, call in agents if not IS_STRICT.search(call)] == []


def test_job_in_fragment_belongs_to_first_agent():
    blocks = ["tenure.Agent(name(), slots=2)", 'tenure.Agent("web")', '@agent.job("report")']
    assert find_acting_agents(blocks) == ["tenure.Agent(name(), slots=2)"]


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
