"""Postgres integration: fenced transactions, effects that commit once, and a transactional outbox.

::

    @agent.job("report")
    async def report(run: tenure.Run) -> str:
        async def write() -> str:
            await connection.execute("insert into report (day) values (%s)", [run.due])
            await connection.execute("select tenure.send('mail', %s)", [json.dumps({"to": "team"})])
            return "written"

        return await postgres.once(connection, run, write)

``connection`` is a psycopg 3, asyncpg or SQLAlchemy 2 connection. The functions for blocking connections end in
``_sync``. Install the schema first with ``tenure postgres install``, or give the output of ``tenure postgres sql`` to a
migration tool.
"""

from importlib.resources import files

from tenure.postgres.fence import Done, enter, enter_sync, once, once_sync
from tenure.postgres.outbox import Message, Undeliverable, deliver, deliver_sync

__all__ = [
    "Done",
    "Message",
    "Undeliverable",
    "deliver",
    "deliver_sync",
    "enter",
    "enter_sync",
    "once",
    "once_sync",
    "sql",
]
__dir__ = __all__.copy


def sql() -> str:
    """Return the SQL that installs Tenure's schema. It is safe to run repeatedly."""
    return files("tenure.postgres").joinpath("tenure.sql").read_text()
