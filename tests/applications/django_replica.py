"""A replica that queries through Django in every way. Its argument is the prefix of its jobs and leaders.

Django is first imported inside a handler. Garbage collection is off, because it would close abandoned connections.
"""

import asyncio
import contextvars
import functools
import gc
import os
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import anyio
import tenure
from asgiref.sync import async_to_sync, sync_to_async
from psycopg.conninfo import conninfo_to_dict

ALIASES = {
    "default": {},
    "persistent": {"CONN_MAX_AGE": None},
    "pooled": {"CONN_HEALTH_CHECKS": True, "OPTIONS": {"pool": {"min_size": 1, "max_size": 2, "timeout": 20}}},
}
PREFIX = sys.argv[1]
agent = tenure.Agent(PREFIX, slots=8)
tasks = []


@functools.cache
def load_django():
    import django.db
    from django.conf import settings

    url = conninfo_to_dict(os.environ["DATABASE_URL"])
    server = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url["dbname"],
        "USER": url["user"],
        "HOST": url["host"],
    }
    databases = {alias: {"OPTIONS": {}, **server, **options} for alias, options in ALIASES.items()}
    for alias, database in databases.items():
        database["OPTIONS"]["application_name"] = alias
    settings.configure(DATABASES=databases, INSTALLED_APPS=["django.contrib.contenttypes"], ROOT_URLCONF=__name__)
    django.setup()
    return django.db


def query(*_):
    """Use every alias, and return the process id of the default one's backend."""
    for alias in reversed(ALIASES):
        with load_django().connections[alias].cursor() as cursor:
            cursor.execute("select pg_backend_pid()")
            (backend,) = cursor.fetchone()
    return backend


def report(path):
    urllib.request.urlopen(os.environ["RECEIVER"] + path).close()


def job(function, register=agent.job, **options):
    defaults = {"owner": "a", "runbook_url": "https://example.org", "attempts_max": 1}
    return register(f"{PREFIX}-{function.__name__}", **defaults, **options, overlap_policy="allow", concurrent_max=8)(
        function
    )


@job
def borrowed(run):
    statistics = load_django().connections["pooled"].pool.get_stats()
    return statistics["pool_size"] - statistics["pool_available"]


@job
def unconfigured(run):
    assert "django" not in sys.modules
    import django.db  # noqa: F401


@job
def plain(run):
    assert query() == query()


@job
async def sensitive(run):
    assert await sync_to_async(query)() == await sync_to_async(query)()


@job
async def threads(run):
    await asyncio.gather(*(asyncio.to_thread(query) for _ in range(8)), sync_to_async(query, thread_sensitive=False)())


@job
def own_pool(run):
    with ThreadPoolExecutor(3) as pool:
        assert len(set(pool.map(query, range(30)))) <= 3


@job
def bridged(run):
    async_to_sync(sensitive)(run)
    asyncio.run(sensitive(run))


@job
def wrapper(run):
    query()
    return sensitive(run)


@tenure.effect(in_doubt=query)
async def time_out():
    raise TimeoutError


query_step = tenure.step(query)


async def step_and_lookup(run):
    await asyncio.to_thread(query_step)
    await time_out()


agent.job(f"{PREFIX}-step_and_lookup", owner="a", runbook_url="https://example.org", retry_initial=0.1)(step_and_lookup)


@job
async def anyio_calls(run):
    calls = [query_step, tenure.effect(query, name="write")] * 3
    await asyncio.gather(*(anyio.to_thread.run_sync(call, number) for number, call in enumerate(calls)))


@job
async def anyio_transaction(run):
    def work():
        assert query_step(1) == query_step(2)
        with load_django().transaction.atomic():
            assert query() == query_step(3) == query()
        load_django().connections.close_all()

    await anyio.to_thread.run_sync(work)


def build_agent():
    """Return an agent that calls more plain tools at once than the pool has connections."""
    import pydantic_ai
    from tenure.frameworks.pydantic_ai import TenureDurability

    together = threading.Barrier(4, timeout=60)

    def tool(number: int):
        together.wait()
        assert query() == query_step(number) == query()

    load_django()
    functions = {"a": tool, "b": tool, "c": tenure.effect(tool, name="c")}
    return pydantic_ai.Agent(
        "test",
        tools=[pydantic_ai.Tool(function, name=name) for name, function in functions.items()],
        toolsets=[pydantic_ai.FunctionToolset([tool]).prefixed("other")],
        capabilities=[TenureDurability()],
    )


@job
async def tools(run):
    await (await asyncio.to_thread(build_agent)).run("Query.")


@job
def failing(run):
    raise ValueError(query())


@job
async def failing_async(run):
    await sync_to_async(failing)(run)


def pause_between_queries(*_):
    backend = query()
    report("/pause")
    assert query() == backend
    report("/same")


@functools.partial(job, run_timeout=1)
async def timed_out(run):
    try:
        await sync_to_async(pause_between_queries)()
    finally:
        report("/cancelled")


@job
async def iterating(run):
    """Read through a server-side cursor, which ends with its connection."""
    from django.contrib.contenttypes.models import ContentType

    async for row in ContentType.objects.order_by("pk").aiterator(chunk_size=1):
        if row.pk == 1:
            await asyncio.to_thread(report, "/pause")
    assert row.pk == 3
    report("/same")


@job
async def leftover(run):
    tasks.append(asyncio.create_task(iterating(run)))
    await asyncio.sleep(0)


@job
async def atomic(run):
    block = load_django().transaction.atomic(using="pooled")
    await sync_to_async(block.__enter__)()
    await asyncio.to_thread(report, "/pause")
    await sync_to_async(query)()
    await sync_to_async(block.__exit__)(None, None, None)
    report("/same")


@job
async def abandoning(run):
    await sync_to_async(load_django().transaction.atomic().__enter__)()
    return await sync_to_async(lambda: len(load_django().connection.atomic_blocks))()


@job
async def outsider(run):
    """Share the thread of ``sync_to_async`` with a task that belongs to no run."""
    tasks.append(asyncio.create_task(iterating(run), context=contextvars.Context()))


urlpatterns = []


@job
async def request(run):
    from django.core.handlers.asgi import ASGIHandler
    from django.http import HttpResponse
    from django.urls import path

    urlpatterns.append(path("", lambda _: HttpResponse(pause_between_queries())))
    incoming = asyncio.Queue()
    incoming.put_nowait({"type": "http.request"})
    serving = ASGIHandler()({"type": "http", "method": "GET", "path": "/"}, incoming.get, asyncio.Queue().put)
    tasks.append(asyncio.create_task(serving, context=contextvars.Context()))


@job
async def lingering(run):
    await sync_to_async(query)()
    await asyncio.to_thread(report, "/pause")


@job
def forking(run):
    backend = query()
    if (child := os.fork()) == 0:
        # The child unwinds through the client, and then has nobody to end it.
        unwinding = threading.current_thread()
        threading.Thread(target=lambda: (unwinding.join(), os._exit(0))).start()
        return
    os.waitpid(child, 0)
    assert query() == backend


@functools.partial(job, register=agent.on_every_replica)
def everywhere(_):
    query()
    report("/called")


@functools.partial(job, register=agent.on_every_replica)
async def everywhere_async(due):
    await sync_to_async(everywhere)(due)


@job
async def lead(run):
    """Register leaders whose first term queries and returns. Their later terms only wait."""
    first_terms = {"plain": True, "async": True}

    @agent.leader(f"{PREFIX}-plain")
    def plain_leader(lease):
        if first_terms.pop("plain", False):
            everywhere(None)
        else:
            lease.wait_cancelled(3600)

    @agent.leader(f"{PREFIX}-async")
    async def async_leader(lease):
        await (everywhere_async(None) if first_terms.pop("async", False) else asyncio.Future())


gc.disable()
agent.run()
