"""Commands that start work again, seen from a mail server that counts."""

import json
import shlex

import pytest
import tenure

from tests.client.durable.own_sidecar import running
from tests.client.durable.support import OPTIONS, Async, serving
from tests.end_to_end.operating import command
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

THREE_YEARS = ("2020-01-01T00:00:00Z", "2023-01-01T00:00:00Z", "--reason", "an outage", "--yes")


@pytest.mark.parametrize("selection", ["{}", "{}*"])
@pytest.mark.parametrize("at_most_once", [False, True])
async def test_backfill_repeats_forgotten_work_only_with_flags(address, mail, selection, at_most_once):
    name = f"yearly-{selection.count('*')}-{at_most_once}".lower()
    options = {"delivery": "at_most_once"} if at_most_once else {}

    async def handler(run):
        mail.send(str(run.due.year))

    async with serving(address, name) as job:
        await job.client.apply_job(name, schedule="0 9 1 6 *", history_count=1, **OPTIONS | options)
    async with serving(address, name, handler) as job:

        async def is_idle():
            return not any(row.state in ("pending", "running") for row in await job.client.occurrences(name))

        async def backfill(*flags):
            text = await command("job", "backfill", selection.format(name), *THREE_YEARS, *flags, address=address)
            await eventually(is_idle)
            return text

        await backfill()
        assert mail.received == ["2020", "2021", "2022"]
        for flags in ([], ["--dry-run"]):
            text = await backfill(*flags)
            assert "2 left out: each may have run" in text and "--repeat-forgotten" in text
        assert json.dumps(json.loads(await backfill("--json"))).count('"what": "forgotten"') == 2
        if at_most_once:
            assert "--repeat-at-most-once" in await backfill("--repeat-forgotten")
        assert len(mail.received) == 3
        await backfill("--repeat-forgotten", *["--repeat-at-most-once"] * at_most_once)
    assert mail.received[3:] == ["2020", "2021"]


async def test_vouching_for_one_backup_does_not_cover_the_next(folder, mail):
    send = Async().effect(mail.send)

    async def handler(run):
        await send("ann")

    async def restored(name):
        (folder / name).mkdir()
        node = sidecars.one(folder / name, cluster_id=name, bootstrap="false")
        await command("backup", "restore", folder / f"{name}.backup", **node.settings)
        return running(node)

    retry = ("job", "retry", "mail", "--state", "held")
    resume = ("resume", "--fleet")
    confirmed = ("--reason", "restored", "--yes")
    async with running(sidecars.one(folder)) as address, tenure.connect(address) as client:
        await client.apply_job("mail", **OPTIONS)
        await client.trigger_job("mail")
        await command("backup", "save", folder / "first.backup", address=address)
    async with await restored("first") as address, serving(address, "mail", handler) as job:
        await command(*retry, "--nothing-since-backup", *confirmed, address=address)
        await command("backup", "save", folder / "second.backup", address=address)
        await command(*resume, *confirmed, address=address)
        await job.reaches("SUCCEEDED")
    async with await restored("second") as address, serving(address, "mail", handler) as job:
        await command(*retry, *confirmed, address=address)
        await command(*resume, *confirmed, address=address)
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


async def test_one_printed_answer_finishes_a_restored_occurrence(folder, mail):
    send = Async().effect(mail.send)

    async def handler(run):
        for name in ("ann", "bob", "cat"):
            await send(name)

    async with running(sidecars.one(folder)) as address, tenure.connect(address) as client:
        await client.apply_job("mail", **OPTIONS)
        await client.trigger_job("mail")
        await command("backup", "save", folder / "backup", address=address)
    (folder / "new").mkdir()
    node = sidecars.one(folder / "new", cluster_id="new", bootstrap="false")
    preview = (await command("backup", "restore", folder / "backup", **node.settings)).splitlines()[-1]
    async with running(node) as address, serving(address, "mail", handler) as job:
        await command("job", "retry", "mail", "--state", "held", "--reason", "restored", "--yes", address=address)
        await command("resume", "--fleet", "--reason", "restored", "--yes", address=address)
        await job.doubt()
        answers = json.loads(await command(*shlex.split(preview)[1:], "--json", address=address))["commands"]
        await command(*shlex.split(answers["stopped_before"])[1:], address=address)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "cat"]
