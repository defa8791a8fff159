"""A real Postgres, with its data and its socket in a temporary directory."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg

from tests.support.waiting import wait_until


class Postgres:
    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.url = f"postgresql://tenure@/postgres?host={directory}"
        self._programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
        # Postgres does not run as root.
        user = "postgres" if os.getuid() == 0 else pwd.getpwuid(os.getuid()).pw_name
        shutil.chown(directory, user)
        self._options = {"user": user, "cwd": directory, "stdout": subprocess.DEVNULL}
        command = [self._programs / "initdb", "-D", "data", "-A", "trust", "-U", "tenure", "--no-sync"]
        subprocess.run(command, check=True, **self._options)

    def start(self) -> None:
        settings = ["-c", "listen_addresses=", "-c", "fsync=off", "-c", "wal_level=logical"]
        command = [self._programs / "postgres", "-D", "data", "-k", self.directory, *settings]
        self._server = subprocess.Popen(command, stderr=subprocess.DEVNULL, **self._options)
        wait_until(lambda: answers(self.url), 60)

    def stop(self) -> None:
        """Stop without waiting for clients to disconnect."""
        self._server.send_signal(signal.SIGINT)
        self._server.wait(30)

    def restart(self) -> None:
        self.stop()
        self.start()


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    with tempfile.TemporaryDirectory(prefix="tenure-pg-", dir="/tmp") as directory:
        server = Postgres(directory)
        try:
            server.start()
            yield server
        finally:
            server.stop()


def answers(url: str) -> bool:
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True
