"""Files that are too large for one request."""

import pytest

from tests.cli.cluster.scenes import paste
from tests.cli.cluster.scenes import scene as scene
from tests.services.work import machine


@pytest.mark.slow
@pytest.mark.parametrize(("customers", "has_jobs"), [(10_000, True), (1_001, False)])
async def test_file_with_a_budget_for_each_customer_applies(scene, tmp_path, customers, has_jobs):
    names = [f"customer-{number}" for number in range(customers)]
    lines = ["budgets:", *(f"  - {{name: {name}, usd: 10/month, parent: all}}" for name in names)]
    lines.append("  - {name: all, usd: 1k/month}")
    if has_jobs:
        job = 'owner: a, runbook_url: "https://example.org/r", schedule: manual'
        lines += ["jobs:", *(f"  - {{name: {name}, budget: {name}, {job}}}" for name in names)]
    file = tmp_path / "jobs.yaml"
    file.write_text("\n".join(lines))
    state = machine(scene.cluster)
    for flags, stored in (("--dry-run", 0), ("", customers + 1)):
        output = await paste(f"tenure job apply -f {file} --reason new --timeout 120s {flags}")
        assert output.status == 0 and "there is no budget" not in output.text
        assert len(state.budgets.table) == stored
    assert state.budgets.table["default", names[-1]].spec.parent == "all"
    assert state.counts()["jobs"] == 1 + customers * has_jobs
