"""Runs a snippet of Python as it works when it is pasted into ``python -m asyncio``: it may await.

``snippet.py FILE...``: earlier files have what the reader has defined before.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import sys
from pathlib import Path
from types import SimpleNamespace


async def execute(source: str, **names: object) -> SimpleNamespace:
    """Run a snippet in the caller's event loop, with the names that it supposes. Return all its names."""
    names["__name__"] = __name__
    pending = eval(compile(source, "snippet", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True), names)
    if pending is not None:
        await pending
    return SimpleNamespace(**names)


def main() -> None:
    names: dict[str, object] = {"__name__": "__main__"}
    for file in sys.argv[1:]:
        code = compile(Path(file).read_text(), file, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        if code.co_flags & inspect.CO_COROUTINE:
            asyncio.run(eval(code, names))
        else:
            exec(code, names)


if __name__ == "__main__":
    main()
