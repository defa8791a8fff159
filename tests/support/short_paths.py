"""Gives the tests short temporary paths, because the path of a unix socket is limited to about 100 bytes."""

import os
import shutil
import tempfile

import pytest

# The tests add up to about 80 bytes. The default on macOS already has 49.
TMPDIR_BYTES_MAX = 16
OWN_DIRECTORY = pytest.StashKey[str]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if len(os.fsencode(os.path.realpath(tempfile.gettempdir()))) > TMPDIR_BYTES_MAX:
        tempfile.tempdir = os.path.realpath("/tmp")
        os.environ["TMPDIR"] = tempfile.tempdir
    # pytest's own choice contains the user's name, which can have any length.
    if config.option.basetemp is None:
        config.option.basetemp = tempfile.mkdtemp(prefix="t-")
        config.stash[OWN_DIRECTORY] = config.option.basetemp


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session):
    """Remove the files of the tests, unless someone may need them to understand a failure."""
    if OWN_DIRECTORY in session.config.stash and not session.testsfailed:
        shutil.rmtree(session.config.stash[OWN_DIRECTORY], ignore_errors=True)
