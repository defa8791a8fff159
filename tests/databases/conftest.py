import psycopg
import pytest
import tenure
from tenure import testing
from tenure.postgres import sql

from tests.databases import servers


@pytest.fixture(scope="session")
def postgres():
    with servers.postgres() as address:
        yield address


@pytest.fixture(scope="session")
def reused_database(postgres):
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute("create database reused")
    return postgres.replace("/postgres?", "/reused?")


@pytest.fixture
def database(reused_database):
    """The address of an empty database. Emptying one is much faster than creating and removing one for each test."""
    with psycopg.connect(reused_database, autocommit=True) as connection:
        connection.execute("drop schema if exists tenure, public cascade; create schema public")
        connection.execute("alter database reused reset all; alter role tenure in database reused reset all")
    return reused_database


@pytest.fixture
def admin(database):
    """A connection to ``database``, after installing Tenure's schema and a table for effects."""
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(sql() + "create table public.effect (what text)")
        yield connection


@pytest.fixture
async def lease():
    with testing.cluster():
        async with tenure.connect() as client, client.lease("report") as lease:
            yield lease


@pytest.fixture
def redis_url(request):
    with servers.redis(getattr(request, "param", "redis")) as url:
        yield url


@pytest.fixture(scope="session")
def temporal_address():
    with servers.temporal() as address:
        yield address


@pytest.fixture(scope="session")
def address():
    """The address of a sidecar that tests share."""
    with testing.sidecar() as sidecar:
        yield sidecar.address
