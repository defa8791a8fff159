"""An occurrence of a TypeScript handler on the double of `runHandler`. One Node process plays all cases in turn."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from chaos.handlers.events import Event, Kind
from chaos.handlers.on_call import Status, attend
from chaos.handlers.trees import Case

SCRIPT = Path(__file__).resolve().parents[2] / "clients/typescript/build/test/handlers/main.js"


@contextmanager
def start() -> Iterator[Callable[[Case], list[Event]]]:
    node = shutil.which("node")
    if node is None or not SCRIPT.exists():
        raise SystemExit("--form typescript needs Node 20 and the compiled client. Run 'make sim-handlers'")
    with subprocess.Popen([node, SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield lambda case: attend(case, _Occurrence(case, process))


class _Occurrence:
    def __init__(self, case: Case, process: subprocess.Popen[bytes]) -> None:
        self.events: list[Event] = []
        self._process = process
        self._call("start", case)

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

    def decide(self, key: str, approved: bool) -> None:
        self._call("decide", key, approved)

    def retry(self, loss: int | None) -> Kind | None:
        lost: Kind | None = self._call("retry", loss)
        return lost
