"""Each adapter stores a loop under the same keys as in release 0.4.0, so that the loop continues after a deploy."""

import re

import pytest

from tests.client.models.loops.test_identity import list_keys, read_keys
from tests.recipes.loops.spec import AgentSpec

pytestmark = pytest.mark.slow


async def refund(case: str, note: str) -> str:
    """Refund an order."""
    return "done"


async def test_keys_equal_those_of_the_release(framework, world):
    case = world.case(("refund", {"case": "a", "note": "b"}))
    spec = AgentSpec(case.base_url, [refund])
    keys = await list_keys(lambda: framework.run(spec, "Check order 2.", {"customer": "ann"}))
    # The input and the end of a loop are additions, which an older release ignores.
    keys = [each for each in keys if not re.fullmatch(r"loop-\w+-0-(input|end)-\w+", each)]
    assert keys == read_keys(framework.__name__.rpartition(".")[2])
