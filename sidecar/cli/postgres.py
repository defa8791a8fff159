"""``tenure postgres``: install the schema that lets a database reject writes from agents that were replaced."""

from __future__ import annotations

import os
import re
from typing import Annotated

from sidecar.cli.terminal import output
from sidecar.cli.terminal.commands import Argument
from sidecar.cli.terminal.failures import USAGE, CliError
from sidecar.text.packages import install_command

Where = Annotated[str, Argument("URL", help="postgresql://... The default is $DATABASE_URL, then $PGHOST etc.")]


def sql() -> None:
    """Print the schema as SQL, for a migration tool. The SQL is idempotent."""
    from tenure import postgres

    print(postgres.sql(), end="")


def install(url: Where = "") -> None:
    """Create or update the schema "tenure" in a database. Existing data is kept."""
    from tenure import postgres

    try:
        import psycopg
    except ImportError:
        todo = f"run what 'tenure postgres sql' prints, or install it: {install_command('psycopg[binary]')}"
        message = "this needs psycopg, which is not installed"
        raise CliError(message, reason="NOT_INSTALLED", status=USAGE, todo=todo) from None
    # Remove the driver name from SQLAlchemy URLs, such as postgresql+psycopg://.
    url = re.sub(r"^postgres(ql)?\+\w+:", "postgresql:", url or os.environ.get("DATABASE_URL", ""))
    try:
        with psycopg.connect(url, connect_timeout=10) as connection:
            # Take a lock, because several replicas may install the schema at once. Concurrent 'create ... if not
            # exists' statements can fail.
            connection.execute("select pg_advisory_xact_lock(hashtextextended('tenure install', 0))")
            # An upgrade waits for open transactions that have sent a message, and later senders queue behind it.
            connection.execute("set local lock_timeout = '10s'")
            connection.execute(postgres.sql())
            where = f"{connection.info.dbname} at {connection.info.host or 'the local socket'}"
    except psycopg.errors.LockNotAvailable:
        message = "the installation changed nothing, because an open transaction blocked it for 10 s"
        raise CliError(message, reason="DATABASE", todo="try again when that transaction has ended") from None
    except psycopg.Error as error:
        raise CliError(f"the installation failed: {str(error).strip()}", reason="DATABASE") from None
    output.line(f'the schema "tenure" is installed in {where}')
