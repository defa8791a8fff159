"""Builds the TypeScript client for the programs that run on Node."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

from bench.peer_jobs import NotInstalled
from bench.schedulers import ROOT, NotMeasured

NODE = shutil.which("node")
CLIENT = ROOT / "clients/typescript"
COMPILER = CLIENT / "node_modules/.bin/tsc"
PROGRAMS = ROOT / "bench/programs"


def is_installed() -> bool:
    return NODE is not None and COMPILER.exists()


async def build(folder: Path) -> dict[str, str]:
    """Compile the client into ``folder``, and return the environment in which a program can require it.

    The checkout's own build may be outdated, and its tests delete it.
    """
    if not is_installed():
        raise NotInstalled("the TypeScript client cannot be built: install Node, and run npm ci in clients/typescript")
    modules = folder / "modules"
    options = ("-p", "tsconfig.build.json", "--noCheck", "--declaration", "false", "--outDir", modules / "tenure/dist")
    compiler = await asyncio.create_subprocess_exec(COMPILER, *options, cwd=CLIENT, stdout=subprocess.PIPE)
    output, _ = await compiler.communicate()
    if compiler.returncode:
        raise NotMeasured(f"the TypeScript client does not compile: {output.decode()}")
    shutil.copy(CLIENT / "package.json", modules / "tenure")
    return {"NODE_PATH": f"{modules}{os.pathsep}{CLIENT / 'node_modules'}"}
