"""Which changes to rows and frames count, and how much work it takes to find them."""

import asyncio
import dataclasses
import gc
import io
import re
import types
import weakref
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pydantic_ai as ai
import pytest
import sqlalchemy as sa
import tenure
from pydantic_ai.models.test import TestModel
from sqlalchemy import orm
from tenure import testing
from tenure._durable.attachment import find_run
from tenure._durable.definitions import Definition
from tenure._inspection.changes import checksums, objects
from tenure._inspection.changes.unrestored import Unrestored
from tenure.frameworks.pydantic_ai import TenureDurability

from tests.support.waiting import eventually

NOTICE = "a replay does not restore"


async def run_agent(deps, tool, key=None):
    agent = ai.Agent(TestModel(), tools=[ai.Tool(tool, takes_ctx=True)], capabilities=[TenureDurability(key=key)])
    await agent.run("Hi.", deps=deps)
    return deps


async def replay(work):
    """Return what ``work`` gives in a first attempt and in its replay."""
    results = []

    async def handler(run):
        results.append(await work())
        if run.attempt == 1:
            raise ValueError("a later failure")

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, len(results)) == ("succeeded", 2), ended.error
    return results


class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, default=None)
    box_id: orm.Mapped[int | None] = orm.mapped_column(sa.ForeignKey("box.id"), default=None)
    count: orm.Mapped[int] = orm.mapped_column(default=1)


class Box(Base):
    __tablename__ = "box"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    label: orm.Mapped[str]
    data: orm.Mapped[dict] = orm.mapped_column(sa.JSON)
    items: orm.Mapped[list[Item]] = orm.relationship()


@pytest.fixture
def engine():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as db, db.begin():
        db.add(Box(1, "old", {}, [Item()]))
    yield engine
    engine.dispose()


def list_edits(root, code, scope):
    before = Unrestored(objects.walk(root, 100).found.values(), lambda _: False, 100)
    exec(code, scope)
    return " ".join(each.operation for each in before.list_edits())


@pytest.mark.parametrize(
    ("before", "code", "expected"),
    [
        ("", "box.label = 'old'", ""),
        ("", "box.label = 'new'; db.rollback()", ""),
        ("", "box.label = 'new'; db.commit(); box.label", ""),
        ("box.label = 'new'; item = Item(); db.add(item)", "box.items", ""),
        ("", "box.label = 'new'; db.flush()", "lost"),
        ("db.commit()", "box.label = 'new'; db.flush()", "lost"),
        ("box.label = 'new'", "box.label = 'newer'; db.flush()", "lost"),
        ("", "with db.begin_nested(): box.label = 'new'", "lost"),
        ("", "db.execute(sa.update(Box).values(label='new'))", "lost"),
        ("", "box.items[0].count = 2", "lost"),
        ("", "box.items.clear()", "lost"),
        ("", "db.add(Item())", "lost"),
        ("", "db.add(Item()); db.flush()", "lost"),
        ("db.commit()", "db.add(Item()); db.query(Item).count()", "lost"),
        ("db.add(Item())", "db.add(Item()); db.flush()", "lost"),
        ("db.add(Item())", "db.commit(); db.add(Item()); db.flush()", "lost"),
        ("", "db.get(Item, 1).count = 2; db.flush()", "lost"),
        ("", "db.bulk_insert_mappings(Item, [{'count': 2}])", "lost"),
        ("", "db.execute(sa.insert(Item).returning(Item.id)).all()", "lost"),
        ("", "db.execute(sa.text('/* all */ delete from item'))", "lost"),
        ("", "db.connection().exec_driver_sql('with a as (select 1) update item set count = 2')", "lost"),
        ("", "with db.begin_nested(): db.add(Item())", "lost"),
        ("", "db.add(Item()); db.begin_nested().rollback()", "lost"),
        ("", "inner = db.begin_nested(); db.add(Item()); db.flush(); inner.rollback()", ""),
        ("", "db.execute(sa.delete(Item)); db.commit(); box.label", ""),
        ("", "db.execute(sa.text('delete from item where id = 9'))", ""),
        ("db.add(Item()); box.items.clear()", "db.query(Item).count()", ""),
        ("", "db.delete(box)", "lost"),
        ("box.items; db.close()", "box.items[0].count = 2", "lost"),
        ("", "box.data['a'] = 1", "omit"),
        ("", "box.unmapped = 1", "omit"),
    ],
)
def test_only_uncommitted_change_to_a_row_counts(engine, before, code, expected):
    with orm.Session(engine) as db:
        scope = globals() | {"db": db, "box": db.get(Box, 1)}
        exec(before, scope)
        assert list_edits([scope["box"], engine], code, scope) == expected


async def test_expiry_that_an_older_release_stored_is_not_repeated(engine, monkeypatch):
    async def commit(context):
        orm.object_session(context.deps).commit()

    async def work():
        with orm.Session(engine) as db, monkeypatch.context() as patch:
            if find_run().message.attempt == 1:
                patch.setattr(objects, "list_states", lambda _: [])
            return (await run_agent(db.get(Box, 1), commit, key=1)).label

    assert await replay(work) == ["old", "old"]


async def test_arguments_that_an_older_release_stored_still_match(engine, monkeypatch):
    @tenure.effect(key=lambda box: box.id)
    async def ship(box):
        pass

    async def work():
        with orm.Session(engine) as db, monkeypatch.context() as patch:
            if find_run().message.attempt == 1:
                # It has digested the loaded row, and has stored no inputs by name.
                patch.setattr(Definition, "digest_arguments", lambda *_: "0123456789ab.0123456789ab")
                patch.setattr("tenure._api.effects._read_inputs", lambda run, call, identity: identity.caller)
            await ship(db.get(Box, 1))

    await replay(work)


def test_row_that_cannot_load_is_rejected_as_an_identity(engine):
    with orm.Session(engine) as db:
        box = db.get(Box, 1)
    ended = testing.run(lambda _: tenure.effect(lambda box: None, name="ship")(box))
    assert re.search("Box.items is not loaded.*Pass the primary key", ended.error)


@pytest.mark.parametrize("dtype", ["str", object, "float64", "Int64", "category", "datetime64[ns, UTC]"])
@pytest.mark.parametrize("code", ["frame.iloc[0, 0] = frame.iloc[1, 0]", "frame.b.iloc[0].append(1)", "array[0] = 1"])
def test_changed_cell_is_found(dtype, code):
    frame = pd.DataFrame({"a": pd.Series([-1, -2, None], dtype=object).astype(dtype), "b": [[], [], []]})
    frame.index = pd.MultiIndex.from_product([["x"], range(3)])
    scope = {"frame": frame, "array": np.zeros(2, "datetime64[s]")}
    root = list(scope.values())
    assert list_edits(root, "repr(frame); frame['a'] = frame.a.copy()", scope) == ""
    assert list_edits(root, code, scope) == "lost"


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("text.write('b')", "lost"),
        ("data.write(b'b')", "lost"),
        ("_log.write('b')", "omit"),
        ("text.read(); data.read(); data.close()", ""),
        ("frame.attrs['unit'] = 'kg'", "lost"),
        ("frame.index.name = 'day'", "lost"),
        ("series.name = 'price'", "lost"),
    ],
)
def test_change_to_a_buffer_or_to_metadata_is_found(code, expected):
    scope = {"text": io.StringIO("a"), "data": io.BytesIO(b"a"), "_log": io.StringIO()}
    scope |= {"frame": pd.DataFrame({"a": [1]}), "series": pd.Series([1])}
    assert list_edits(types.SimpleNamespace(**scope), code, scope) == expected


async def test_frame_is_read_twice_however_often_a_tool_awaits(monkeypatch):
    sum_column = Mock(wraps=checksums._sum_column)
    monkeypatch.setattr(checksums, "_sum_column", sum_column)

    async def poll(_):
        for _ in range(20):
            await asyncio.sleep(0)

    await replay(lambda: run_agent([pd.DataFrame({"a": [1]})], poll))
    assert sum_column.call_count == 2 * 3  # The frame has two axes and one column.


async def test_replay_does_not_search_libraries_for_shared_objects(engine):
    async def work():
        with orm.Session(engine) as db:
            pd.concat([pd.Series(db.scalars(sa.select(Box.id)).all())])
        await run_agent(None, lambda _: None)
        return len(find_run().changes.older)

    assert 0 < (await replay(work))[1] < 2_000


async def test_finished_agents_release_their_dependencies():
    async def rename(context):
        context.deps.name += "!"

    async def work():
        customers = [weakref.ref(await run_agent(Customer(str(each)), rename)) for each in range(6)]
        gc.collect()
        return sum(each() is not None for each in customers)

    assert max(await replay(work)) <= 1


@dataclasses.dataclass
class Customer:
    name: str


@pytest.mark.parametrize("key", [None, lambda ctx: ctx.deps.name], ids=["no key", "key"])
@pytest.mark.parametrize("decorate", [tenure.step, tenure.effect])
async def test_parallel_tools_take_a_context_without_an_adapter(decorate, key, caplog):
    calls = []
    both = types.SimpleNamespace()

    @decorate(key=key, varies="calls")
    async def quick(ctx: ai.RunContext) -> str:
        await both.started.wait()
        calls.append(ctx.deps.name)
        return ctx.deps.name

    @decorate(key=key)
    async def slow(ctx: ai.RunContext) -> None:
        both.started.set()
        await eventually(lambda: ctx.usage.tool_calls)

    async def work():
        find_run().replay.order._quiet_s = 0.2  # This replay waits out a quiet period.
        outputs = {}
        for name in ("ann", "bob"):
            both.started = asyncio.Event()
            outputs[name] = (await ai.Agent(TestModel(), tools=[quick, slow]).run("Hi.", deps=Customer(name))).output
        return outputs

    first, second = await replay(work)
    assert (first, calls) == (second, ["ann", "bob"])
    assert NOTICE not in caplog.text
