"""Short waits for the tests of sick replicas."""

import pytest
from tenure._session.connection.session import Session


@pytest.fixture
def impatient(monkeypatch):
    """Shorten the waits that last a TTL. The session keeps its real TTL, so that a busy machine cannot expire it."""
    monkeypatch.setattr(Session, "ttl_s", 0.2)
    for name in ("leaders.BACKOFF_S", "leaders.POLL_S", "terms.POLL_S", "terms.STANDBY_POLL_S"):
        monkeypatch.setattr(f"tenure._runs.{name}", 0.01)
