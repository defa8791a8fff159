import contextlib

import pytest
import tenure
from tenure._base.notices import warn_once

from tests.client.durable import support


@pytest.fixture
def mail():
    with support.Mail().serving() as serving:
        yield serving


@pytest.fixture(params=[support.Async, support.Sync], ids=["async", "sync"])
def style(request):
    warn_once.cache_clear()
    return request.param()


@pytest.fixture
def start(address, style):
    """Return a context manager that triggers a job with a handler in the style of the test."""

    @contextlib.asynccontextmanager
    async def start(handler, **options):
        async with support.triggered(address, style.handler(handler), **options) as job:
            yield job

    return start


@pytest.fixture
async def agent(address):
    """Yield an agent without any option."""
    agent = tenure.Agent("shop", address)
    yield agent
    await agent.close()
