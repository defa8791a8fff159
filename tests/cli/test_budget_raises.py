"""A raise by 0 ends a raise, and is rejected if there is none."""

import pytest

from tests.cli.cluster.scenes import paste
from tests.cli.cluster.scenes import scene as scene


@pytest.mark.gate
async def test_raise_by_zero_needs_a_raise_to_end(scene, capsys):
    await scene.budget(1_000_000)
    line = "tenure budget raise lab --for 1h --reason test --usd"
    assert (await paste(f"{line} 0")).status == 2
    assert "budget lab is not raised" in capsys.readouterr().err
    assert (await paste(f"{line} 5")).status == 0
    assert "no longer raised" in (await paste(f"{line} 0")).text
