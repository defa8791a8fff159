"""A store of records that release 0.9.0 filled to its limits opens, and keeps every record until its own expiry."""

import asyncio
import sys

import pytest
import tenure

from scripts import releases
from sidecar.core.commands import Request, Stamp, Tick
from sidecar.core.coordination.records import RECORDS
from sidecar.core.kernel.levels import LEVEL
from sidecar.sealed_rows import Found
from sidecar.server import restoring
from tests.client.sidecar_helpers import MANUAL
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, SETTINGS, STOP_S, cluster, program_environment
from tests.upgrade.test_finish import command

pytestmark = pytest.mark.process

DAY_MS = 86_400_000
RECORDS_MAX = 80
# The effects of finished triggers use a quarter of the store. Later keys are extended, and then shortened.
OLD_PROGRAM = f"""
import asyncio, itertools, sys, tenure

@tenure.effect
def send(number):
    return number

async def main(address, name):
    async with tenure.connect(address, timeout={STOP_S}, connect_timeout={STOP_S}) as client:
        @client.idempotent(key=lambda number: f"{{name}}/{{number}}")
        async def charge(number):
            return number

        await client.apply_job("mail", **{MANUAL}, history_count=1)
        client.job("mail")(lambda run: [send(number) for number in range({RECORDS_MAX // 4} * (name == "first"))])
        working = asyncio.create_task(client.work())
        for number in range(1 if name == "first" else 3):
            await client.wait_for_result(await client.trigger_job("mail", key=f"{{name}}/{{number}}"))
        client.stop_work()
        await working
        try:
            for number in range(10) if name == "first" else itertools.count():
                await charge(number)
        except tenure.TenureError as error:
            assert error.reason == "RECORDS_FULL", error

asyncio.run(main(*sys.argv[1:]))
"""
TWO_DAYS_LATER = f"""
import runpy
from sidecar.proposer.cluster_time import ClusterTime
now_ms = ClusterTime.now_ms

def later_ms(time):
    if now_ms(time) < {2 * DAY_MS}:
        time.note_received({2 * DAY_MS})
    return now_ms(time)

ClusterTime.now_ms = later_ms
runpy.run_module("sidecar", run_name="__main__")
"""


async def write_records(nodes, release, name):
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", OLD_PROGRAM, nodes.address("n1"), name),
        env=program_environment(release),
        cwd=nodes.folder.root,
    )
    assert await asyncio.wait_for(program.wait(), 2 * STOP_S) == 0


async def save(nodes, file):
    status, text = await command(nodes, "backup", "save", str(file), "--timeout", "30s")
    assert status == 0, text
    with restoring.open_backup(file) as backup:
        return backup.machine, {row.key: row for block in backup.blocks for row in block}


async def test_full_store_keeps_every_record_until_its_expiry(tmp_path, monkeypatch):
    old = releases.get("0.9.0")
    monkeypatch.setitem(SETTINGS, "TENURE_LIMITS_RECORDS_MAX", str(RECORDS_MAX))
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        await write_records(nodes, old, "first")
        for node in nodes.nodes:
            await nodes.stop(node)
            await nodes.start(node, old, (sys.executable, "-P", "-c", TWO_DAYS_LATER))
        await write_records(nodes, old, "second")
        stored = (await save(nodes, tmp_path / "old.backup"))[0].collect_state()[RECORDS]

        # An extended record stops counting after a day, so the table is larger than its limit.
        assert len(stored) > RECORDS_MAX
        assert {bool(each.counted_until_ms) for each in stored if each.extended} == {True, False}
        assert {each.retention_ms for each in stored if not each.extended} == {DAY_MS, 30 * DAY_MS}

        for node in nodes.nodes:
            await nodes.stop(node)
        await nodes.start_all(NOW)
        status, text = await command(nodes, "cluster", "upgrade", "--finish", "--reason", "test", "--timeout", "30s")
        assert status == 0, text

        async def has_risen():
            return {(await nodes.status(node)).feature_level.level for node in nodes.nodes} == {LEVEL}

        await eventually(has_risen, STOP_S)
        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:

            @client.idempotent(key=lambda key, number: f"{key}/{number}")
            async def charge(key, number):
                pytest.fail(f"{key}/{number} has run")

            with pytest.raises(tenure.TenureError) as rejected:
                await charge("third", 0)
            assert rejected.value.reason == "RECORDS_FULL"
        await nodes.agree()
        machine, rows = await save(nodes, tmp_path / "new.backup")

    def find_at(now_ms, record):
        machine.apply(Stamp(now_ms, machine.stamp.wall_ms + now_ms - machine.stamp.cluster_ms), Request(command=Tick()))
        read = machine.plan_lookup(record.tenant, record.key)
        return read.finish(Found([rows[key] for key in (read.query.keys if read.query else ()) if key in rows]))

    for record in sorted(stored, key=lambda each: each.expires_ms):
        kept = find_at(record.expires_ms - 1, record)
        assert kept is not None and (kept.state, kept.result) == (record.state, record.result), record
    assert not any(find_at(40 * DAY_MS, record) for record in stored)
