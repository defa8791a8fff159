"""Runs pytest on the copy of the tree, in forked processes with limits on time and memory."""

from __future__ import annotations

import contextlib
import errno
import gc
import hashlib
import importlib
import inspect
import os
import re
import resource
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, Literal

import coverage
import msgspec
import pytest

MEMORY_MAX_BYTES = 2 << 30
FILE_MAX_BYTES = 1 << 30
# A test times out after a fixed time plus a multiple of its measured time. The CPU limit ends a busy loop early.
TIMEOUT_S = 30
CPU_TIMEOUT_S = 5
TIMEOUT_FACTOR = 20
# The time that is assumed for importing the tests.
IMPORT_S = 2.0
# These are imported once before forking, because importing them takes longer than most tests.
LIBRARIES = (
    "grpc.aio",
    "google.protobuf.descriptor_pool",
    "hypothesis.strategies",
    "pydantic.main",
    "cryptography.x509",
    "prometheus_client",
    "pytest_asyncio.plugin",
    "pysyncobj",
    "uvloop",
)
OPTIONS = ("-q", "--assert=plain", "-p", "pytest_asyncio.plugin", "-p", "no:cacheprovider")

LOOPBACK = re.compile(r"localhost|127(\.\d+){3}|::1")
NEEDS_NO_DNS = re.compile(r"localhost|\d+(\.\d+){3}|.*:.*")

Outcome = Literal["killed", "timed out", "survived"]


class Measured(msgspec.Struct):
    """A test that passes on the unmutated code."""

    name: str
    # A hash of the test's name and text. Results are kept for as long as it stays the same.
    version: str
    seconds: float
    lines: dict[str, set[int]]

    @property
    def file(self) -> str:
        return self.name.partition("::")[0]


class BaselineError(Exception):
    """The tests cannot judge mutants."""


def preload() -> None:
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()


def measure(tree: Path, arguments: list[str], targets: list[str], known: list[Measured]) -> list[Measured]:
    """Return the time and coverage of each test. Only tests that are not in `known` run."""

    def work(report: Path) -> int:
        tracer = coverage.Coverage(data_file=None, config_file=False, include=[str(tree / path) for path in targets])
        plugin = _Measuring(tracer, {test.version: test for test in known})
        tracer.start()
        status = pytest.main([*OPTIONS, *arguments], [plugin])
        tracer.stop()
        data = tracer.get_data()
        for path in targets:
            for line, versions in data.contexts_by_lineno(str(tree / path)).items():
                for version in filter(None, versions):
                    plugin.tests[version].lines.setdefault(path, set()).add(line)
        report.write_bytes(msgspec.json.encode([test for test in plugin.tests.values() if test.seconds]))
        return 0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else status

    status, report = _fork(tree, work, quiet=False)
    tests = msgspec.json.decode(report or b"[]", type=list[Measured])
    # The tests that passed are kept even after a failure, so that the next run repeats only the others.
    known[:] = tests or known
    if status != 0:
        raise BaselineError("the tests fail without any mutant; fix them first")
    if not any(test.lines for test in tests):
        raise BaselineError(f"no test ran the code in {tree}")
    return tests


def judge(tree: Path, tests: list[Measured]) -> tuple[Outcome, Measured | None]:
    """Run the tests in order until one fails. Return the outcome and that test."""

    def work(report: Path) -> int:
        # Most mutants fail in the first file, so the other files are imported only afterwards.
        in_first_file = [t for t in tests if t.file == tests[0].file]
        others = [t for t in tests if t.file != tests[0].file]
        for batch in (in_first_file, others):
            if batch:
                plugin = _Judging(batch, report)
                plugin.start(batch[0], IMPORT_S)
                if pytest.main([*OPTIONS, *sorted({test.file for test in batch})], [plugin]) != pytest.ExitCode.OK:
                    return 1
        return 0

    status, report = _fork(tree, work, quiet=True)
    if status == 0:
        return "survived", None
    last = next(test for test in tests if test.version == report.decode())
    return "timed out" if -status in (signal.SIGALRM, signal.SIGPROF) else "killed", last


def _fork(tree: Path, work: Callable[[Path], int], *, quiet: bool) -> tuple[int, bytes]:
    """Call `work` in a child that imports from `tree`. Return its exit status and what it wrote to its report file."""
    with tempfile.TemporaryDirectory(prefix="m", ignore_cleanup_errors=True) as scratch:
        report = Path(scratch, "report")
        report.touch()
        sys.stdout.flush()
        if (child := os.fork()) == 0:
            status = 1
            try:
                _enter(tree, scratch, quiet)
                status = work(report)
                sys.stdout.flush()
            except Exception:  # noqa: BLE001
                traceback.print_exc()
            finally:
                os._exit(status)
        try:
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), report.read_bytes()
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(child, signal.SIGKILL)


def _enter(tree: Path, scratch: str, quiet: bool) -> None:
    os.setsid()
    os.chdir(tree)
    sys.path[:0] = roots = [str(tree), str(tree / "clients/python/src")]
    sys.dont_write_bytecode = False
    tempfile.tempdir = scratch
    os.environ.update(PYTHONPATH=os.pathsep.join(roots), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", TMPDIR=scratch)
    # With this variable, the golden scenarios accept any behaviour.
    os.environ.pop("REWRITE", None)
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))
    resource.setrlimit(resource.RLIMIT_FSIZE, (FILE_MAX_BYTES, FILE_MAX_BYTES))
    sys.addaudithook(_stay_on_loopback)
    if quiet:
        for descriptor in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def _stay_on_loopback(event: str, arguments: tuple[Any, ...]) -> None:
    """Fail each socket call that leaves loopback, because a mutant may have removed the check that prevents it."""
    if event in ("socket.bind", "socket.connect") and isinstance(arguments[1], tuple):
        if not LOOPBACK.fullmatch(str(arguments[1][0])):
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    elif event == "socket.getaddrinfo" and not NEEDS_NO_DNS.fullmatch(str(arguments[0] or "localhost")):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def _hash_test(item: pytest.Item) -> str:
    assert isinstance(item, pytest.Function)
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    files = [value.read_bytes() for value in parameters if isinstance(value, Path) and value.is_file()]
    return hashlib.sha256(repr((item.nodeid, inspect.getsource(item.function), files)).encode()).hexdigest()[:16]


class _Measuring:
    def __init__(self, tracer: coverage.Coverage, known: dict[str, Measured]) -> None:
        self._tracer = tracer
        self._known = known
        self.tests: dict[str, Measured] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        versions = {item: _hash_test(item) for item in items}
        for item, version in versions.items():
            self.tests[version] = self._known.get(version) or Measured(item.nodeid, version, 0, {})
        items[:] = [item for item in items if versions[item] not in self._known]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        test = self.tests[_hash_test(item)]
        failures = item.session.testsfailed
        self._tracer.switch_context(test.version)
        started = time.perf_counter()
        result = yield
        if item.session.testsfailed == failures:
            test.seconds = time.perf_counter() - started
        return result


class _Judging:
    def __init__(self, tests: list[Measured], report: Path) -> None:
        self._tests = {test.name: test for test in tests}
        self._report = report

    def start(self, test: Measured, seconds: float) -> None:
        """Record which test runs, and set the timers. Their signals have no handler, so they end the process."""
        self._report.write_text(test.version)
        signal.setitimer(signal.ITIMER_REAL, TIMEOUT_S + TIMEOUT_FACTOR * seconds)
        signal.setitimer(signal.ITIMER_PROF, CPU_TIMEOUT_S + TIMEOUT_FACTOR * seconds)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[name] for name in self._tests if name in by_name]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.start(self._tests[nodeid], self._tests[nodeid].seconds)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            # The teardown is skipped, because it may hang under a mutant.
            os._exit(1)
