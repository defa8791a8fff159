"""The stored names of each released client are those of its source."""

import pytest

from chaos.sim import releases
from tests.client.base.released_names import extract_names, read_names

pytestmark = pytest.mark.process


@pytest.mark.parametrize("release", releases.RELEASES)
def test_stored_names_match_the_release(release: str) -> None:
    assert read_names(release) == extract_names(release), "run 'python -m tests.client.base.released_names'"
