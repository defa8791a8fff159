from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.handlers.released import assert_same_histories, unpack_release


@pytest.mark.process
@pytest.mark.parametrize("form", ["async", "sync"])
def test_lenient_handlers_end_as_released(form: str, tmp_path: Path) -> None:
    assert_same_histories(unpack_release(tmp_path), form)
