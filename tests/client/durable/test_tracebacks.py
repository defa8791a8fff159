"""The journal tells exceptions apart by their keys. A shared key would discard another call's recorded error."""

import weakref

import pytest
from tenure._base.tracebacks import identify_error


class Rejection(Exception):
    __hash__ = None  # as in a dataclass


def catch(kind, local=None):
    try:
        raise kind("no")
    except kind as error:
        return error


@pytest.mark.parametrize("kind", [TimeoutError, Rejection])
def test_freed_error_does_not_pass_its_key_on(kind):
    assert len({identify_error(catch(kind)) for _ in range(100)}) == 100


@pytest.mark.parametrize("kind", [TimeoutError, Rejection])
def test_key_is_stable_and_keeps_no_frame(kind):
    local = set()
    is_alive = weakref.ref(local)
    error = catch(kind, local)
    keys = {identify_error(error)}
    error.add_note("later")
    assert identify_error(error) in keys
    del error, local
    assert is_alive() is None
