"""Handlers on SQLAlchemy, Django and pandas, which work with and without Tenure.

``python shop.py compare`` prints what each one does in both forms. ``python shop.py PREFIX`` serves them as jobs.
"""

import asyncio
import contextlib
import dataclasses
import json
import logging
import os
import sys
import time
import types
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import django
import pandas as pd
import pydantic_ai as ai
import sqlalchemy as sa
import tenure
import tenure.testing
from django.conf import settings
from django.db import connections, models
from django.db.backends.signals import connection_created
from django.utils.functional import SimpleLazyObject
from pydantic_ai.models.function import FunctionModel
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from tenure.frameworks.pydantic_ai import TenureDurability

URL = sa.make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")
ENGINE = sa.create_engine(URL, poolclass=sa.NullPool)
ASYNC_ENGINE = create_async_engine(URL, poolclass=sa.NullPool)
DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": URL.database, "OPTIONS": dict(URL.query)}
settings.configure(DATABASES={"default": DATABASE | {"USER": URL.username, "HOST": URL.host, "PORT": URL.port}})
django.setup()
CASES = {}
events = []


class Base(orm.DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "line"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"))


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    email: orm.Mapped[str]
    status: orm.Mapped[str]
    lines: orm.Mapped[list[Line]] = orm.relationship()


@dataclasses.dataclass
class OrderData:
    id: int
    email: str
    status: str
    lines: list


@dataclasses.dataclass
class LineData:
    id: int


Base.registry.map_imperatively(LineData, Line.__table__)
Base.registry.map_imperatively(
    OrderData, Order.__table__, properties={"lines": orm.relationship(LineData, viewonly=True)}
)


class OrderModel(models.Model):
    email = models.TextField()
    status = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "orders"


@tenure.data
class Shop:
    """The surroundings of one case. It owns the orders from ``id`` to ``id + 2``."""

    def __init__(self, name, *, is_durable=True):
        self.name = name
        self.id = 3 * list(CASES).index(name)
        self.is_durable = is_durable
        self.pause = self.step(name="pause")(lambda: self.post("/pause", name))
        self.mail = self.effect(name="mail", approval="APPROVAL" in os.environ)(lambda to: self.post(f"/{name}", to))

    def step(self, **options):
        return tenure.step(**options) if self.is_durable else lambda function: function

    def effect(self, **options):
        return tenure.effect(**options) if self.is_durable else lambda function: function

    def post(self, path, body):
        events.append(f"POST {path} {body}")
        urllib.request.urlopen(os.environ["RECEIVER"] + path, str(body).encode(), timeout=60).close()

    async def run(self, deps, work, read, key=None):
        """Run an agent whose tools do ``work``, wait for the receiver, and mail what ``read`` returns."""

        async def call(function, deps):
            result = await asyncio.to_thread(closing_connections, function, deps)
            return await result if asyncio.iscoroutine(result) else result

        async def prepare(ctx: ai.RunContext) -> None:
            await call(work, ctx.deps)

        @self.step()
        async def wait() -> None:
            await asyncio.to_thread(self.post, "/pause", self.name)

        @self.effect(approval="APPROVAL" in os.environ)
        async def mail(ctx: ai.RunContext) -> None:
            await asyncio.to_thread(self.post, f"/{self.name}", await call(read, ctx.deps))

        async def answer(messages, _):
            parts = [*map(ai.ToolCallPart, ("prepare", "wait", "mail")), ai.TextPart("done")]
            return ai.ModelResponse([parts[len(messages) // 2]])

        adapters = [TenureDurability(key=key)] if self.is_durable else []
        agent = ai.Agent(FunctionModel(answer), name="shop", tools=[prepare, wait, mail], capabilities=adapters)
        return (await agent.run("Help.", deps=deps)).output


def closing_connections(function, *arguments):
    try:
        return function(*arguments)
    finally:
        connections.close_all()


def case(function):
    CASES[function.__name__] = function


def row_case(name, work, read=lambda deps: deps.order.status, *, cls=Order, key=None, is_expired=False):
    async def handler(shop):
        with orm.Session(ENGINE) as db:
            deps = types.SimpleNamespace(db=db, order=db.get(cls, shop.id))
            if is_expired:
                db.commit()
            output = await shop.run(deps, work, read, key)
            db.commit()
            return output

    CASES[name] = handler


def refund(deps):
    deps.order.status = "refunded"


row_case("commit", lambda deps: (refund(deps), deps.db.commit()), lambda deps: deps.order.email)
row_case("lazy_read", lambda deps: deps.order.lines)
row_case("keyed_dataclass", lambda deps: (refund(deps), deps.db.commit()), cls=OrderData, key=1)
row_case("uncommitted", refund)
row_case("assigned_while_expired", refund, is_expired=True)


@case
async def awaited_commit(shop):
    async def work(deps):
        refund(deps)
        await deps.db.commit()

    async with AsyncSession(ASYNC_ENGINE, expire_on_commit=False) as db:
        deps = types.SimpleNamespace(db=db, order=await db.get(OrderData, shop.id))
        return await shop.run(deps, work, lambda deps: deps.order.status)


@case
async def tasks(shop):
    @shop.effect(key=lambda order: order.id)
    async def book(order):
        pass

    async def one(order):
        order.status = "booked"
        await book(order)

    async with AsyncSession(ASYNC_ENGINE) as db:
        await asyncio.gather(*[one(await db.get(OrderData, shop.id + each)) for each in range(3)])
        await db.commit()
    await asyncio.to_thread(lambda: (shop.pause(), shop.mail("booked")))


@case
def threads(shop):
    @shop.effect(key=lambda db, order: order.id)
    def book(db, order):
        order.status = f"booked {order.id}"
        db.commit()

    with orm.Session(ENGINE) as db, ThreadPoolExecutor(1) as pool:
        for order in [db.get(OrderData, shop.id + each) for each in range(3)]:
            pool.submit(book, db, order).result()
    shop.pause()
    shop.mail("booked")


@case
def expired_arguments(shop):
    @shop.effect()
    def remind(order):
        shop.post(f"/{shop.name}", f"{order.email} {len(order.lines)}")

    with orm.Session(ENGINE) as db:
        orders = [db.get(OrderData, shop.id + each) for each in range(3)]
        db.commit()
        for order in orders:
            remind(order)
    shop.pause()
    shop.mail("reminded")


def lazy_objects(shop):
    orders = OrderModel.objects.filter(id=shop.id)
    return types.SimpleNamespace(order=orders.only("id").get(), orders=orders, user=SimpleLazyObject(orders.get))


@case
async def django_row(shop):
    deps = await asyncio.to_thread(closing_connections, lazy_objects, shop)
    return await shop.run(deps, lambda deps: (refund(deps), len(deps.orders)), lambda deps: deps.order.status)


@case
def django_arguments(shop):
    def fail(*_):
        raise tenure.NotDone("sold out")

    given = lazy_objects(shop)
    arguments = (given, given.order, given.orders, given.user, [given.user, {"token": given.user}])
    with ThreadPoolExecutor(1) as pool:
        for decorate in (shop.step, shop.effect):
            pool.submit(decorate(name="use", key=lambda *_: 1)(lambda *_: None), *arguments).result()
            with contextlib.suppress(tenure.NotDone):
                decorate(key=lambda *_: 1)(fail)(*arguments)
    shop.pause()
    shop.mail("used")


def save_and_reload(order, status):
    order.status = f"{status} for {order.email}"
    order.save()
    order.refresh_from_db()


@case
def django_saved(shop):
    order = OrderModel.objects.defer("email").get(id=shop.id)
    for status in ("paid", "shipped"):
        shop.effect(name=status, key=lambda order, _: order.id)(save_and_reload)(order, status)
    shop.pause()
    shop.mail(order.status)


@tenure.data
class Desk:
    def __init__(self, rows):
        self.frame = pd.DataFrame({column: [f"{column}{row}" for row in range(rows)] for column in "abcdefgh"})
        self.access_token = None
        self._items = []
        self._ready = False
        self._frames = {}

    items = property(lambda self: self._items)
    frames = property(lambda self: self._frames)

    def query(self):
        if not self._ready:
            self._db = orm.Session(ENGINE)
            self._ready = True
        with self._db:
            return self._db.scalar(sa.text("select 1"))

    def log_in(self):
        self.access_token = self.access_token or "sk_live_hunter2"
        return len(self.access_token)

    def cache(self):
        return len(self._frames.setdefault("sales", self.frame.copy()))

    def edit(self):
        self.frame.loc[0, "a"] = "edited"

    async def poll(self):
        for _ in range(30):
            await asyncio.sleep(0)


def desk_case(name, work, read=None, rows=2):
    async def handler(shop):
        return await shop.run(Desk(rows), work, read or work)

    CASES[name] = handler


desk_case("read_frame", Desk.poll, lambda desk: desk.frame.a[0], rows=10_000)
desk_case("edited_frame", Desk.edit, lambda desk: desk.frame.a[0])
desk_case("cached_frame", Desk.cache)
desk_case("private_connection", Desk.query)
desk_case("lazy_token", Desk.log_in)
desk_case("cart", lambda desk: desk.items.append("tea"), lambda desk: desk.items[0])


def build_handler(name, **options):
    async def handle_async(_):
        return await CASES[name](Shop(name, **options))

    def handle(_):
        return closing_connections(CASES[name], Shop(name, **options))

    return handle_async if asyncio.iscoroutinefunction(CASES[name]) else handle


def observe(name, *, is_durable):
    with ENGINE.begin() as connection:
        connection.execute(sa.update(Order).values(status="open"))
    events.clear()
    handler = build_handler(name, is_durable=is_durable)
    started_s = time.process_time()
    result = tenure.testing.run(handler) if is_durable else handler(None)
    result = asyncio.run(result) if asyncio.iscoroutine(result) else result
    print(f"{name}, durable={is_durable}: {time.process_time() - started_s:.3f} s of CPU")
    return [*events, (result.error or result.result.decode() or None) if is_durable else result]


def compare():
    def note_query(execute, sql, parameters, *rest):
        events.append(f"{sql} {parameters}")
        return execute(sql, parameters, *rest)

    def watch(connection, **_):
        connection.execute_wrappers[:] = [note_query]

    connection_created.connect(watch)
    sa.event.listen(sa.Engine, "before_cursor_execute", lambda *given: events.append(f"{given[2]} {given[3]}"))
    for end in ("commit", "rollback"):
        sa.event.listen(sa.Engine, end, lambda _, end=end: events.append(end))
    seen = {name: [observe(name, is_durable=each) for each in (False, True)] for name in CASES}
    print("SEEN", json.dumps(seen))


async def serve(prefix):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * len(CASES)))
    async with tenure.connect() as client:
        for name in CASES:
            client.job(f"{prefix}-{name}")(build_handler(name))
        await client.work(slots=len(CASES), finish_timeout=10)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    compare() if sys.argv[1] == "compare" else asyncio.run(serve(sys.argv[1]))
