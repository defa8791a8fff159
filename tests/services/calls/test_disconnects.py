"""The sidecar's wait fits the clients' rule for a sidecar's exit."""

import re
from pathlib import Path

from tenure._session.connection.connection import DEATH_NOTICED_WITHIN

from sidecar.services.calls.disconnects import OUTLIVE_S

THREAD = Path(__file__).parents[3] / "clients/typescript/src/session/connection/thread.ts"


def test_wait_leaves_both_clients_time_to_notice():
    (typescript_ms,) = re.findall(r"EXIT_NOTICED_MS = (\d+);", THREAD.read_text())
    assert max(DEATH_NOTICED_WITHIN * 1000, int(typescript_ms)) + 150 <= OUTLIVE_S * 1000
