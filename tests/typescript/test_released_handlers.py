from __future__ import annotations

import pytest

from chaos.handlers import in_node
from tests.chaos.handlers.assertions import FAULTS, assert_ends_right, assert_release_fails


@pytest.mark.process
def test_caught_errors_fail_only_on_the_release() -> None:
    with in_node.start("0.7.0") as released, in_node.start() as current:
        for name in FAULTS:
            assert_release_fails(released, name)
            assert_ends_right(current, name)
        assert_ends_right(released, "polling", released_attempts=1)
