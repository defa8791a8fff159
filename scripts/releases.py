"""Extracts released versions of Tenure from the git history, so that tests can run them beside the current code.

.. code-block:: python

    old = releases.get("0.9.0")
    subprocess.run([sys.executable, "-m", "sidecar", "serve"], env=os.environ | old.environment)

To test against one more release, add a line to ``RELEASES``.
"""

from __future__ import annotations

import compileall
import functools
import io
import os
import shutil
import subprocess
import tarfile
import tempfile
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from sidecar.core.kernel import levels

RELEASES = {
    "0.1.0": "bc82817ce8c647ef900f6281410baa129fe70168",
    "0.2.0": "9ecced3f6d12f08b91461a136df1e9ac29b4aba0",
    "0.3.0": "b06da115c587272a0cc10fdd447a3de0600c8795",
    "0.4.0": "e8b983188f3d73c9cf059e4eceeaeaf05d35e753",
    "0.5.0": "f37c4f5a228a8127d070264c569a3e5afcdd1ae6",
    "0.6.0": "83e9b9a1cd8502932c1169a154fe276632f7e19d",
    "0.7.0": "24c4611f6593bc54209b8e0c1c381776152b45d5",
    "0.8.0": "48a95cf28fc5ee17de7ee7bf91ae4520e6eb3484",
    "0.9.0": "a4affa0adb13988b36f849a7c75320359ac61cee",
    "0.10.0": "aecc9fe79144143788a5aa0f0c656d1b376e590c",
}
# Packages that the releases import but the current code does not. They are installed as test dependencies.
PACKAGES = ("typer",)

ROOT = Path(__file__).resolve().parents[1]
CACHE = ROOT / ".tenure" / "releases"
FOLDERS = ("sidecar", "clients/python/src", "docs")  # "docs" is needed because the dashboard serves the runbook


class ReleaseError(Exception):
    """A release is not available in this environment. The message explains how to fix that."""


@dataclass(frozen=True)
class Release:
    """An unpacked release. A Python process started with ``environment`` runs its sidecar, CLI and client."""

    name: str
    version: str  # the version string that this release's sidecar reports in its status
    folder: Path
    environment: dict[str, str] = field(default_factory=dict)


def level_of(release: str) -> int:
    """Return the highest feature level that a release understands."""
    numbers = {level: tuple(map(int, first.split("."))) for level, first in levels.RELEASES.items()}
    return max(level for level, first in numbers.items() if first <= tuple(map(int, release.split("."))))


LATEST = list(RELEASES)[-1]
# The latest release from which an upgrade raises the feature level. It is LATEST once this version adds a level.
LATEST_OF_LOWER_LEVEL = [name for name in RELEASES if level_of(name) < levels.LEVEL][-1]


@functools.cache
def get(name: str) -> Release:
    """Return the named release and unpack it on first use. Raise ``ReleaseError`` if it is not available."""
    if missing := [each for each in PACKAGES if find_spec(each) is None]:
        raise ReleaseError(f"released versions need {', '.join(missing)}: run 'pip install {' '.join(missing)}'")
    commit = RELEASES[name]
    folder = CACHE / commit[:12]
    if not folder.exists():
        _unpack(name, commit, folder)
    # With these variables, Python searches the release before the working directory and the installed packages.
    path = f"{folder / 'clients/python/src'}{os.pathsep}{folder}"
    return Release(name, _format_version(name, commit), folder, {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"})


def _unpack(name: str, commit: str, folder: Path) -> None:
    """Unpack a release into ``folder`` atomically, because several test processes may unpack it at the same time."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        unpacked = Path(temporary) / "made"
        with tarfile.open(fileobj=io.BytesIO(_read_archive(commit))) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # available since Python 3.11.4
            archive.extractall(unpacked)
        _write_metadata(unpacked, name, commit)
        compileall.compile_dir(unpacked, quiet=2)
        try:
            unpacked.rename(folder)
        except OSError:
            if not folder.exists():  # if it exists, another process has unpacked the release first
                raise


def _read_archive(commit: str) -> bytes:
    if shutil.which("git") is None:
        raise ReleaseError("git is needed to test against released versions: install it")
    done = subprocess.run(["git", "archive", commit, "--", *FOLDERS], cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        raise ReleaseError(
            f"this clone lacks the released commit {commit[:12]}, against which upgrades are tested "
            f"({done.stderr.decode(errors='replace').strip()}): run 'git fetch --unshallow origin', "
            f"or 'git fetch --depth 1 origin {commit}', or clone with the whole history"
        )
    return done.stdout


def _write_metadata(folder: Path, name: str, commit: str) -> None:
    """Write the package metadata, from which release 0.1.0 reads its version.

    Without this metadata, the release would report the version of the installed package.
    """
    metadata = folder / f"tenure_sidecar-{name}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: tenure-sidecar\nVersion: {_format_version(name, commit)}\n")


def _format_version(name: str, commit: str) -> str:
    """Return the version string that a release reports.

    Release 0.1.0 reports the version that ``_write_metadata`` writes, which includes the commit. Later releases report
    the plain version from their source code.
    """
    return f"{name}+{commit[:7]}" if name == "0.1.0" else name
