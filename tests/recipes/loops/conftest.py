import pytest
from tenure import testing

from tests.recipes.loops import spec
from tests.recipes.loops import world as worlds


@pytest.fixture(scope="session")
def address():
    with testing.sidecar() as running:
        yield running.address


@pytest.fixture(scope="session")
def world():
    with worlds.serving() as running:
        yield running


@pytest.fixture(params=spec.FRAMEWORKS)
def framework(request):
    return spec.load(request.param)
