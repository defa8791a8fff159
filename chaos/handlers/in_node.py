"""An occurrence of a TypeScript handler on the double of `runHandler`. One Node process plays all cases in turn."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from chaos.handlers.events import Event, Kind
from chaos.handlers.on_call import Status, attend
from chaos.handlers.released import finish
from chaos.handlers.trees import Case
from scripts import releases

CLIENT = releases.ROOT / "clients/typescript"
RUNNER = "build/test/handlers"


@contextmanager
def start(release: str | None = None) -> Iterator[Callable[[Case], list[Event]]]:
    if shutil.which("node") is None or not (CLIENT / RUNNER).exists():
        raise releases.ReleaseError("--form typescript needs Node 20 and the compiled client. Run 'make sim-handlers'")

    def play_with_release(case: Case) -> list[Event]:
        occurrence = _Occurrence(case, current if case.released_after else released)
        if case.released_after:
            if history := occurrence.resume(case.released_after):
                return history
            occurrence.move_to(released)
        if history := occurrence.resume(case.released_until):
            return history
        occurrence.move_to(current)
        return finish(occurrence)

    with _start_runner(CLIENT) as current:
        if release is None:
            yield lambda case: finish(_Occurrence(case, current))
            return
        with tempfile.TemporaryDirectory() as directory, _start_runner(_build(release, Path(directory))) as released:
            yield play_with_release


def _start_runner(client: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(["node", client / RUNNER / "main.js"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def _build(release: str, directory: Path) -> Path:
    """Compile a released client, and put today's runner beside it."""
    archive = directory / "client.zip"
    client = directory / "client"
    tree = f"{releases.RELEASES[release]}:clients/typescript"
    subprocess.run(["git", "archive", "--output", archive, tree], cwd=releases.ROOT, check=True)
    shutil.unpack_archive(archive, client)
    shutil.rmtree(client / "test")
    (client / "node_modules").symlink_to(CLIENT / "node_modules")
    subprocess.run([CLIENT / "node_modules/.bin/tsc", "--noCheck"], cwd=client, check=True)
    shutil.copytree(CLIENT / RUNNER, client / RUNNER)
    return client


class _Occurrence:
    def __init__(self, case: Case, process: subprocess.Popen[bytes]) -> None:
        self.events: list[Event] = []
        self._process = process
        self._case = case
        self._call("start", case)

    def resume(self, until: int) -> list[Event] | None:
        return attend(self._case, self, until)

    def move_to(self, process: subprocess.Popen[bytes]) -> None:
        saved = self._call("save")
        self._process = process
        self._call("start", self._case)
        self._call("load", saved)

    def _call(self, method: str, *arguments: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(msgspec.json.encode([method, *arguments]) + b"\n")
        self._process.stdin.flush()
        if not (line := self._process.stdout.readline()):
            raise RuntimeError(f"Node has exited with status {self._process.wait()}")
        return msgspec.json.decode(line)

    def advance(self) -> Status:
        answer = self._call("advance")
        self.events += msgspec.convert(answer["events"], list[Event])
        return msgspec.convert(answer, Status)

    def settle(self, key: str, receipt: str | None) -> None:
        self._call("settle", key, receipt)

    def accept(self, key: str, new_path: bool) -> None:
        self._call("accept", key, new_path)

    def allow(self, key: str) -> None:
        self._call("allow", key)

    def decide(self, key: str, approved: bool) -> None:
        self._call("decide", key, approved)

    def evict(self) -> bool:
        return bool(self._call("evict"))

    def retry(self, loss: int | None) -> Kind | None:
        lost: Kind | None = self._call("retry", loss)
        return lost
