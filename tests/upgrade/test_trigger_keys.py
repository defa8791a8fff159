"""The key of a trigger while older releases still vote. Release 0.1.0 ignores fields that it does not know."""

from __future__ import annotations

from pathlib import Path

import pytest
import tenure

from chaos.sim import releases
from tests.client.sidecar_helpers import MANUAL, working
from tests.upgrade.cluster import NOW, STOP_S, cluster

pytestmark = pytest.mark.process


async def test_key_is_rejected_and_never_dropped(tmp_path: Path) -> None:
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(releases.get("0.1.0"))
        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        old, new = (tenure.connect(nodes.address(node), timeout=STOP_S) for node in ("n2", "n1"))
        async with old as at_old, new as at_new:
            await at_new.apply_job("order", **MANUAL)
            with pytest.raises(tenure.Definite, match="too old"):
                await at_old.trigger_job("order", key="k")
            with pytest.raises(tenure.Definite, match="NOT_ENABLED_YET"):
                await at_new.trigger_job("order", key="k")
            assert not await at_new.occurrences("order")

            at_new.job("order")(lambda run: "done")
            async with working(at_new):
                triggered = await at_new.trigger_job("order")
                assert await at_new.wait_for_result(triggered) == "done"
            with pytest.raises(tenure.Definite, match="too old"):
                await at_old.wait_for_result(triggered)
        await nodes.agree()
