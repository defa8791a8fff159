"""Marks the cases of the lane `old-releases`."""

import pytest

from scripts.releases import LATEST, RELEASES

pytest.register_assert_rewrite("tests.upgrade.deploys")


def pytest_itemcollected(item: pytest.Item) -> None:
    if any(release in item.name for release in RELEASES.keys() - {LATEST}):
        item.add_marker("old_release")
