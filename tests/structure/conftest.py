"""The tests of this directory share their syntax trees."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.structure.source import nodes_of


@pytest.fixture(scope="package", autouse=True)
def free_syntax_trees() -> Iterator[None]:
    yield
    nodes_of.cache_clear()
