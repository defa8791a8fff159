from contextlib import closing

import pytest

from sidecar.consensus.sealed.database import SqliteDatabases


@pytest.fixture
def database(tmp_path):
    """An empty database of sealed rows."""
    with closing(SqliteDatabases(tmp_path)) as databases:
        created = databases.create()
        created.complete(0)
        yield created
