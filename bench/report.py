"""The report of a run: all rounds in ``results.json``, and their tables in ``report.md``."""

from __future__ import annotations

import datetime
import os
import platform
import re
import statistics
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Mapping
from importlib.metadata import version
from pathlib import Path

import msgspec
import psutil

from bench.clusters import Tenure
from bench.figures import HOW_TO_READ, Machine, Results, format_markdown, table
from bench.schedulers import ROOT
from bench.targets import check_targets

FOLDER = Path("bench-report")
FIGURES = "results.json"
PAGE = "report.md"


def machine(programs: Mapping[str, str]) -> Machine:
    """Describe this machine and the installed versions. ``programs`` maps each product to its executable."""
    return Machine(
        processor=_processor(),
        cores=os.cpu_count() or 1,
        memory_gb=round(psutil.virtual_memory().total / 1e9),
        system=f"{platform.system()} {platform.release()}",
        python=python(),
        fdatasync_ms=fdatasync_ms(),
        versions={name: version(name) for name in ("grpcio", "uvloop", "pysyncobj", "redis")}
        | dict(_version(program) for product, program in programs.items() if product != Tenure.key),
        day=datetime.datetime.now(datetime.UTC).date().isoformat(),
    )


def python() -> str:
    """Return the version of the running Python, and whether it is an optimised build."""
    flags = " ".join(str(sysconfig.get_config_var(name)) for name in ("CONFIG_ARGS", "PY_CORE_CFLAGS"))
    name = f"{platform.python_implementation()} {platform.python_version()}"
    if "--enable-optimizations" in flags or "-fprofile-use" in flags:
        return f"{name}, optimised (PGO)"
    # On Debian and Ubuntu the executable is optimised, but sysconfig does not show that: it reports the build flags of
    # the shared library.
    if "deb_system" in sysconfig.get_scheme_names():
        return f"{name}, optimised (Debian's or Ubuntu's build)"
    return f"{name}, not optimised (no PGO)"


def check_python() -> str:
    """Return a warning unless the running Python has the image's version, in an optimised build."""
    image = re.findall(r"^ARG BASE=python:([\d.]+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)[0]
    if python().startswith(f"CPython {image}.") and "not optimised" not in python():
        return ""
    return f"This is {python()}. For figures like the image's, use make bench, which installs Python {image} with PGO."


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines() if Path("/proc/cpuinfo").exists() else ():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def _version(program: str) -> tuple[str, str]:
    """Return the name and version that the executable reports, such as ("Redis server", "7.0.15")."""
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False, timeout=10).stdout
    found = re.match(r"(\w+)\D*([\d.]+)", output)
    return (f"{found[1]} server", found[2]) if found else (program, "?")


def fdatasync_ms(rounds: int = 300) -> float:
    """Return the median time to append and sync 100 bytes on the disk that all products use."""
    with tempfile.TemporaryFile() as file:
        times = []
        for _ in range(rounds):
            began = time.perf_counter()
            os.write(file.fileno(), b"x" * 100)
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - began) * 1_000)
    return round(statistics.median(times), 3)


def write(results: Results, about: Mapping[str, str], folder: Path, *, has_targets: bool = True) -> Path:
    """Write the report and return the path of its page.

    ``about`` maps each workload to its description. Existing files are replaced only after all new files are written.
    """
    with tempfile.TemporaryDirectory(dir=folder) as name:
        new = Path(name)
        (new / FIGURES).write_bytes(msgspec.json.format(msgspec.json.encode(results)))
        (new / PAGE).write_text("\n".join(_page(results, about, has_targets)) + "\n")
        for file in new.iterdir():
            file.replace(folder / file.name)
    return folder / PAGE


def _page(results: Results, about: Mapping[str, str], has_targets: bool) -> Iterator[str]:
    yield f"# Benchmark report\n\n{results.how} {HOW_TO_READ}"
    for workload, text in about.items():
        if figures := results.of(workload):
            yield f"\n## {workload.capitalize()}\n\n{text}\n"
            yield from format_markdown(table(figures))
    if has_targets:
        yield "\n## Targets\n"
        aims = ([aim.text, aim.found, aim.verdict] for aim in check_targets(results))
        yield from format_markdown([["target", "measured", ""], *aims])
    yield from _machine(results.machine)
    yield from (f"* {note}" for note in results.notes)


def _machine(here: Machine) -> Iterator[str]:
    yield "\n## The machine\n"
    yield f"{here.processor}, {here.cores} cores shared by all processes, {here.memory_gb:.0f} GB, {here.system},"
    yield f"{here.python}, on {here.day}. A small append with fdatasync takes {here.fdatasync_ms:.2f} ms."
    yield f"{'; '.join(f'{name} {number}' for name, number in here.versions.items())}.\n"
