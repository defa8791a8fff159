"""A reader who pastes the blocks of a page into terminals."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

import grpc.aio
from tenure.v1.cluster_pb2 import GetStatusRequest
from tenure.v1.cluster_pb2_grpc import ClusterServiceStub

from tests.docs.page import ABOUT_A_BLOCK, ASSIGNED, Part, filled_in
from tests.docs.terminal import Terminal
from tests.support.waiting import eventually

ROOT = Path(__file__).resolve().parents[2]
SNIPPET = Path(__file__).with_name("snippet.py")
BIN = Path(sys.executable).parent
# Besides tests, which are files of the project.
ELSEWHERE = {"Docker", "Kubernetes", "Celery", "systemd", "a package index", "much time"}


class Reader:
    """Works through one page, with as many terminals as it says."""

    def __init__(self, page: Path, folder: Path) -> None:
        self.page = page
        self.folder = folder
        self.environment = {"HOME": str(folder), "USER": "you", "PATH": "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"}
        # Other tests share the processors: a leader that gets none for a second is no subject of a page.
        self.environment |= {"TENURE_ELECTION_MIN_MS": "3000", "TENURE_ELECTION_MAX_MS": "6000"}
        # A prompt would count as output, and pydantic-ai would check the internet for updates.
        self.environment |= {"VIRTUAL_ENV_DISABLE_PROMPT": "1", "PYDANTIC_AI_NO_VERSION_CHECK": "1"}
        self.terminals: dict[str, Terminal] = {}
        self.terminal = "first"
        self.values: dict[str, str] = {}
        self.next: dict[str, str] = {}  # what comments have said about the next block
        self.snippets = 0

    @property
    def here(self) -> Terminal:
        if self.terminal not in self.terminals:
            self.terminals[self.terminal] = Terminal(self.folder, self.environment)
        return self.terminals[self.terminal]

    async def work_through(self, steps: Iterable[Part]) -> None:
        """Read the steps in order, and then close all terminals."""
        try:
            for step in steps:
                try:
                    await self.read(step)
                except AssertionError as error:
                    raise AssertionError(f"{self.page.relative_to(ROOT)}:{step.line}: {error}") from None
        finally:
            async with AsyncExitStack() as closing:  # all of them, also if one ends badly
                for terminal in self.terminals.values():
                    closing.push_async_callback(terminal.close)

    async def read(self, part: Part) -> None:
        match part.kind:
            case "with":
                await self.cluster(part.text)
            case "terminal":
                self.terminal = part.text
            case "do" | "start":
                await self.here.paste(part.text, stays=part.kind == "start")
                for name in ASSIGNED.findall(part.text) if part.kind == "do" else ():
                    await self.here.paste(f'echo "${name}"')
                    self.values[name] = self.here.output.strip()
            case "key":
                await self.here.press(part.text)
            case "says":
                await self.here.says(part.text)
            case "paste":
                await self.here.paste(await self.here.says(part.text))
            case kind if kind in ABOUT_A_BLOCK:
                self.next[kind] = part.text
            case language:
                told = self.next
                self.next = {}
                if who := told.get("elsewhere"):
                    assert who in ELSEWHERE or (ROOT / who).is_file(), f"there is no {who}"
                else:
                    await self.block(language, part.text, told)

    async def block(self, language: str, text: str, told: dict[str, str]) -> None:
        if "save" in told:
            (self.folder / told["save"]).write_text(text + "\n")
        elif language == "sh":
            await self.here.paste(filled_in(text, self.values), stays="stays" in told)
        elif language == "python":
            self.snippets += 1
            files = [self.folder / f".{name}{self.snippets}.py" for name in ("before", "snippet")]
            for file, code in zip(files, (told.get("before", ""), text), strict=True):
                file.write_text(code + "\n")
            await self.here.paste(" ".join(map(str, (BIN / "python", SNIPPET, *files))), stays="stays" in told)

    async def cluster(self, command: str) -> None:
        self.environment["PATH"] = f"{BIN}:{self.environment['PATH']}"
        if command == "tenure":
            return
        # tests/recipes imports this module without the sidecar's dependencies.
        from sidecar.core.kernel.levels import LEVEL

        running = self.terminals["cluster"] = Terminal(self.folder, self.environment)
        await running.paste(f"{command} --plain", stays=True)
        await running.says("(?s)(: ready.*){3}")
        self.environment["TENURE_ADDRESS"] = re.findall(r"TENURE_ADDRESS=(\S+)", running.output)[0]
        # A new cluster raises its feature level within a second, which is faster than a reader but not than this test.
        async with grpc.aio.insecure_channel(self.environment["TENURE_ADDRESS"].split(",")[0]) as channel:

            async def has_its_level() -> bool:
                status = await ClusterServiceStub(channel).GetStatus(GetStatusRequest(), timeout=10)
                return status.feature_level.level == LEVEL

            await eventually(has_its_level)
