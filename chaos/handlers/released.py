"""Lets a released Python client make some attempts of an occurrence, in a process of its own.

That process has today's interpreter and operator, so only the client differs. The occurrence travels as a pickle.
"""

from __future__ import annotations

import copyreg
import gc
import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path
from typing import Protocol

import tenure

from chaos.handlers.events import Event
from chaos.handlers.on_call import ATTEMPTS_MAX
from chaos.handlers.trees import Case
from scripts import releases

# The test double keeps a live view of its open requests. Only job scope reads it, and no generated handler has that.
copyreg.pickle(type({}.values()), lambda view: (tuple, (tuple(view),)))  # type: ignore[arg-type, return-value]


class Resumable(Protocol):
    def resume(self, until: int) -> list[Event] | None:
        """Continue as `on_call.attend` does."""


@contextmanager
def start(release: str | None, create: Callable[[Case], Resumable]) -> Iterator[Callable[[Case], list[Event]]]:
    if release is None:
        yield lambda case: finish(create(case))
        return

    def play(case: Case) -> list[Event]:
        occurrence = create(case)
        if case.released_after and (history := occurrence.resume(case.released_after)):
            return history
        with Client(address) as connection:
            connection.send((occurrence, case.released_until))
            history, occurrence = connection.recv()
        return history or finish(occurrence)

    with _start_process(release) as address:
        yield play


def finish(occurrence: Resumable) -> list[Event]:
    history = occurrence.resume(ATTEMPTS_MAX)
    assert history is not None
    return history


@contextmanager
def _start_process(release: str) -> Iterator[str]:
    client = releases.get(release).folder / "clients/python/src"
    environment = os.environ | {"PYTHONPATH": f"{client}{os.pathsep}{releases.ROOT}"}
    with tempfile.TemporaryDirectory(prefix="tenure-") as directory:
        address = f"{directory}/released.sock"
        command = [sys.executable, "-m", __name__, address]
        with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            if not Path(process.stdout.readline().decode()).is_relative_to(client):
                raise releases.ReleaseError(f"the client of {release} did not start: delete {releases.CACHE} and retry")
            yield address


def _serve(listener: Listener) -> None:
    while True:
        threading.Thread(target=_resume, args=[listener.accept()]).start()


def _resume(connection: Connection) -> None:
    with connection:
        occurrence, until = connection.recv()
        connection.send((occurrence.resume(until), occurrence))


if __name__ == "__main__":
    logging.disable()
    gc.freeze()
    threading.Thread(target=_serve, args=[Listener(sys.argv[1], backlog=64)], daemon=True).start()
    print(tenure.__file__, flush=True)
    sys.stdin.read()  # It ends with its parent.
