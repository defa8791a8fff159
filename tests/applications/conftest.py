import uuid
from contextlib import closing

import psycopg
import pytest
from tenure import testing

from tests.applications.replicas import Receiver, Replicas
from tests.support.postgres import running_postgres


@pytest.fixture(scope="session")
def address():
    """The address of a sidecar that tests share."""
    with testing.sidecar() as sidecar:
        yield sidecar.address


@pytest.fixture(scope="session")
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture
def database(postgres):
    """The URL of an empty database."""
    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"create database {name}")
    return postgres.url.replace("/postgres?", f"/{name}?")


@pytest.fixture
def receiver():
    with closing(Receiver()) as server:
        yield server


@pytest.fixture
def replicas(tmp_path, address, receiver):
    with closing(Replicas(tmp_path, TENURE_ADDRESS=address, RECEIVER=receiver.url)) as started:
        yield started
