"""A backend's calls on older sidecars. Release 0.1.0 ignores fields that it does not know."""

import pytest
import tenure

from chaos.sim import releases
from tests.client.sidecar_helpers import MANUAL
from tests.support.waiting import eventually
from tests.upgrade.cluster import STOP_S, cluster

pytestmark = pytest.mark.process


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0", "0.7.0"])
async def test_call_works_or_is_rejected(tmp_path, release):
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(releases.get(release))
        async with tenure.connect(nodes.address("n1"), timeout=STOP_S) as client:
            await client.apply_job("task", enabled=True, **MANUAL)
            await client.edit_job("task", payload="new", enabled=True)
            occurrence = await client.trigger_job("task")
            for call in (
                client.edit_job("task", payload="lost", enabled=False),
                client.cancel_occurrence(occurrence),
                client.delete_job("task", erase=True),
            ):
                with pytest.raises(tenure.Definite, match="needs feature level 8"):
                    await call
            job = await client.get_job("task")
            assert (job.options["payload"], job.pending) == (b"new", 1)
            if release == "0.1.0":
                return

            for name, usd in (("a", "1/day"), ("b", "2/day")):
                await client.set_budget(name, usd=usd)
                await client.apply_job(name, approval={"required": "always"}, **MANUAL)
                await client.trigger_job(name)
            assert (await client.get_budget("b")).cap.usd == 2
            await eventually(lambda: client.list_approvals("b"))
            assert [each.job for each in await client.list_approvals("b*")] == ["b"]
