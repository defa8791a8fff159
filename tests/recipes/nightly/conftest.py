import pytest
from tenure import testing

from examples.nightly import stand_in
from tests.recipes.nightly.support import Clock, Provider


@pytest.fixture
def cluster():
    with testing.cluster() as cluster:
        yield cluster


@pytest.fixture
def clock(cluster):
    return Clock(cluster)


@pytest.fixture
def provider(clock, monkeypatch, tmp_path):
    provider = Provider(clock.hours)
    provider.needs_h = 1
    monkeypatch.setattr(stand_in, "time", clock)
    with stand_in.serving(provider) as environment:
        for name, value in {**environment, "DOCUMENTS": str(tmp_path / "documents.db")}.items():
            monkeypatch.setenv(name, value)
        yield provider
