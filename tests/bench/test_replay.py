"""A replay counts only if it gets every result without running a function again."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.durable import replay, typescript
from bench.programs.replay import ASYNC, EFFECTS, GATHER, STEPS, SYNC, TYPESCRIPT, Plan
from bench.schedulers import NotMeasured, run_scheduler


@pytest.mark.parametrize("fault", [{"executed": 1}, {"correct": 4}, {"continued": 2}])
def test_repeated_call_or_wrong_result_invalidates_the_round(fault: dict[str, int]) -> None:
    plan = Plan("job", STEPS, SYNC, calls=5, width=1, attempt=2)
    counts = {"executed": 0, "correct": 5, "continued": 1}
    replay.verify(plan, counts)
    with pytest.raises(NotMeasured, match="attempt 2 at job counted"):
        replay.verify(plan, counts | fault)


@pytest.mark.process
@pytest.mark.skipif(not typescript.is_installed(), reason="needs Node and the TypeScript client's packages")
async def test_one_record_serves_several_rounds(tmp_path: Path) -> None:
    rows = [replay.Row(EFFECTS, SYNC), replay.Row(GATHER, ASYNC), replay.Row(STEPS, TYPESCRIPT)]
    async with run_scheduler(tenure := replay.Tenure(tmp_path, workers=())):
        await tenure.record(rows, calls=5)
        for row in (*rows, rows[0]):
            assert (await tenure.replay(row))["calls per second"] > 0
    assert sorted(report["executed"] for (report,) in tenure.notes("end").values()) == [0, 0, 0, 0, 5, 5, 5]
