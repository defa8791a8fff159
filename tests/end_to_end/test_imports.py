"""An import keeps the meaning or fails. Its printed worker runs for real, on three nodes."""

import asyncio
import json
import re
import sys

import pytest

from tests.end_to_end.operating import DEADLINE_S, PATIENT, command, connect
from tests.support import sidecars

pytestmark = pytest.mark.process

OWN = ("--owner", "ops", "--runbook-url", "https://example.org/r")
CONTAINER = {
    "image": "app",
    "command": ["sh", "-c", 'printf "%s\\n" "$DB_URL" "$@" > "$SEEN"', "sh"],
    "args": ["--token=$(API_TOKEN)", "$(MISSING)", "$$(API_TOKEN)"],
    "envFrom": [{"secretRef": {"name": "app"}}],
    "env": [{"name": "DB_URL", "value": "db://app:$(DB_PASSWORD)@db/app"}],
}


async def test_crontab_needs_a_zone_and_all_its_lines(tmp_path):
    tab = tmp_path / "tab"
    tab.write_text("TZ=America/Chicago\n0 9 * * * /opt/report\n")
    rejection = await command("job", "import", "crontab", tab, *OWN, status=2)
    assert "--zone" in rejection and "jobs:" not in rejection
    assert "zone: Asia/Tokyo" in await command("job", "import", "crontab", tab, *OWN, "--zone", "Asia/Tokyo")
    tab.write_text("0 9 * * * /opt/report\n@reboot /opt/warm\n")
    await command("job", "import", "crontab", tab, *OWN, "--zone", "UTC", status=1)


async def test_printed_worker_resolves_secrets_after_a_restart(tmp_path):
    manifest = tmp_path / "cronjob.json"
    jobs = tmp_path / "jobs.yaml"
    spec = {"schedule": "@yearly", "jobTemplate": {"spec": {"template": {"spec": {"containers": [CONTAINER]}}}}}
    manifest.write_text(json.dumps({"kind": "CronJob", "metadata": {"name": "sync"}, "spec": spec}))
    report = await command("job", "import", "cronjob", manifest, *OWN, "--zone", "UTC", "--out", jobs)
    assert all(each in report for each in ("envFrom", "$(DB_PASSWORD)", "$(API_TOKEN)", "$(MISSING)"))
    (printed,) = re.findall("its worker: tenure (.*)", jobs.read_text())

    nodes = list(sidecars.three(tmp_path, **PATIENT).values())
    environment = sidecars.base_environment() | {"TENURE_ADDRESS": nodes[1].address}
    environment |= {"DB_PASSWORD": "p'w $(id) *", "API_TOKEN": "tk2", "SEEN": str(tmp_path / "seen")}
    worker = None
    try:
        for node in nodes:
            node.start()
        await sidecars.all_ready(nodes)
        await command("job", "apply", "-f", jobs, address=nodes[0].address)
        nodes[0].kill()
        nodes[0].start()
        await sidecars.all_ready(nodes)

        line = f'exec "$0" -m sidecar {printed}'
        worker = await asyncio.create_subprocess_exec(
            "sh", "-c", line, sys.executable, env=environment, cwd=sidecars.ROOT
        )
        async with connect(nodes[0]) as client:
            await asyncio.wait_for(client.wait_for_result(await client.trigger_job("sync")), DEADLINE_S)
        lines = (tmp_path / "seen").read_text().splitlines()
        assert lines == ["db://app:p'w $(id) *@db/app", "--token=tk2", "$(MISSING)", "$(API_TOKEN)"]
    finally:
        if worker is not None:
            worker.terminate()
            await worker.wait()
        for node in nodes:
            node.kill()


async def test_crontab_run_gets_its_secret(tmp_path):
    tab = tmp_path / "tab"
    jobs = tmp_path / "jobs.yaml"
    (tmp_path / "check").write_text('[ "$DB_PASSWORD" = "p w" ]')
    tab.write_text(f"HOME={tmp_path}\nDB_PASSWORD=p w\n@yearly sh check\n")
    await command("job", "import", "crontab", tab, *OWN, "--zone", "UTC", "--out", jobs)
    (printed,) = re.findall("its worker: (env .*)", jobs.read_text())
    line = "exec " + printed.replace(" tenure ", ' "$0" -m sidecar ', 1)

    with sidecars.running_sync() as node:
        await command("job", "apply", "-f", jobs, address=node.address)
        environment = sidecars.base_environment() | {"TENURE_ADDRESS": node.address}
        worker = await asyncio.create_subprocess_exec(
            "sh", "-c", line, sys.executable, env=environment, cwd=sidecars.ROOT
        )
        try:
            async with connect(node) as client:
                await client.wait_for_result(await client.trigger_job("check"), timeout=DEADLINE_S)
        finally:
            worker.terminate()
            await worker.wait()
