"""The fairness benchmark fills the noisy tenant's quotas, and the other tenant loses nothing."""

from __future__ import annotations

import pytest

from bench.neighbours import BESIDE, IDLE, MEASURES, Measurement


@pytest.mark.process
async def test_tenant_at_full_quota_does_not_starve_its_neighbour() -> None:
    measurement = Measurement()
    await measurement.run(seconds=1, nodes=1)
    for case in (IDLE, BESIDE):
        assert {name: figure.lost for name, figure in measurement.figures[case].items()} == dict.fromkeys(MEASURES, 0)
