"""The profile ``client-standby``."""

from __future__ import annotations

import pytest

from chaos.sim.simulation import simulate

pytestmark = [pytest.mark.sim, pytest.mark.real_client]


def test_acknowledgements_pass_queued_acquires() -> None:
    assert any("acknowledgement passed a queued acquire" in simulate("client-standby", n).reached for n in range(3))
