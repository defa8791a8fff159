"""Lists the project's own files. This needs no git, so it also works in a source archive."""

from __future__ import annotations

import os
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def list_source_files(directory: Path = ROOT) -> list[Path]:
    """Return the files below a directory, except for generated ones and those of a contributor's own tools."""
    # Every pattern in .gitignore matches a name at any depth.
    patterns = [line.removesuffix("/") for line in (ROOT / ".gitignore").read_text().split()]
    patterns.append(".git")
    found: list[Path] = []
    for parent, directories, files in os.walk(directory):
        directories[:] = [name for name in directories if _is_source_directory(Path(parent, name), patterns)]
        found += [Path(parent, name) for name in files if not _matches(name, patterns)]
    return sorted(path for path in found if path.is_file())


def _is_source_directory(path: Path, ignored: list[str]) -> bool:
    belongs_to_a_tool = path.name.startswith(".") and path.name not in (".ci", ".github")
    is_environment = (path / "pyvenv.cfg").exists()
    return not (belongs_to_a_tool or is_environment or _matches(path.name, ignored))


def _matches(name: str, patterns: list[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)
