"""A program that passes no option neither repeats nor loses work."""

import contextlib
import sqlite3

import pytest
import tenure

from tests.client.durable.support import triggered_by_agent


@pytest.mark.process
async def test_rejection_after_a_committed_row_is_held(agent, address, style, mail, tmp_path):
    def execute(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
            return db.execute(statement).fetchall()

    @style.effect
    def book():
        execute("insert into bookings values (7)")
        mail.send("ann")

    async def handler(run):
        await book()

    execute("create table bookings (invoice)")
    mail.faults = {"ann": [429]}
    async with triggered_by_agent(agent, address, style.handler(handler)) as job:
        assert "429" in (await job.doubt()).error
    assert (execute("select * from bookings"), mail.received) == ([(7,)], [])


@pytest.mark.process
@pytest.mark.parametrize("is_caught", [False, True])
async def test_second_identical_charge_is_held(agent, address, style, mail, is_caught):
    @style.effect
    def charge(cents):
        mail.send(str(cents))

    async def handler(run):
        for _ in range(2):
            with contextlib.suppress(Exception if is_caught else ()):
                await charge(500)

    async with triggered_by_agent(agent, address, style.handler(handler)) as job:
        assert "was called again" in (await job.doubt()).error
    assert mail.received == ["500"]


@pytest.mark.parametrize("value", [True, False, None])
@pytest.mark.parametrize("create", [tenure.Agent, tenure.connect, tenure.connect_sync])
def test_strict_is_rejected_at_once(create, value, tmp_path):
    first = ["shop"] if create is tenure.Agent else []
    with pytest.raises(TypeError, match="has no option strict"):
        create(*first, f"unix:{tmp_path}/absent", strict=value)
