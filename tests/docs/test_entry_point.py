"""`Agent` is the one entry point of the Python client, so its reader never has to learn `Client`."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest
import tenure

DOCS = Path(__file__).resolve().parents[2] / "docs"
CLIENT = re.compile(r"\b(Sync)?Client\b|#(tenure)?(sync)?client|`tenure\.connect")
# The signatures of `Agent.connect` and `Agent.connect_sync` name what they return.
RETURN_TYPE = re.compile(r"-> (Sync)?Client\b")


def test_docstrings_of_agent_do_not_refer_to_client() -> None:
    names = ["__init__", *(name for name in dir(tenure.Agent) if not name.startswith("_"))]
    docstrings = {name: inspect.getdoc(getattr(tenure.Agent, name)) for name in names}
    docstrings["Agent"] = inspect.getdoc(tenure.Agent)
    assert [name for name, text in docstrings.items() if not text or CLIENT.search(text)] == []


@pytest.mark.parametrize("page", ["guide/python.md", "reference/python.md"])
def test_page_does_not_refer_to_client(page: str) -> None:
    lines = RETURN_TYPE.sub("", (DOCS / page).read_text()).splitlines()
    assert [line for line in lines if CLIENT.search(line)] == []
