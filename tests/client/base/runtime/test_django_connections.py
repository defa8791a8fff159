"""The cleanup of connections in a program without Django. tests/applications has the cases with it."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from dataclasses import dataclass

import pytest
from tenure._base.runtime.django_connections import ConnectionScope


@dataclass(frozen=True)
class FrozenError(Exception):
    pass


@pytest.mark.parametrize("kind", [FrozenError, StopIteration, SystemExit])
def test_errors_pass_through_the_cleanup_unchanged(kind):
    def fail():
        raise kind

    def handler():
        with ConnectionScope().in_own_thread(), ThreadPoolExecutor(1) as pool:
            pool.submit(fail).result()

    with pytest.raises(kind):
        Context().run(handler)
