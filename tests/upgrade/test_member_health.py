"""The status tells a released peer whose disk hangs from one that only reports differently."""

import pytest

from chaos.sim import releases
from tests.support.bad_hosts import Hosts
from tests.support.sidecars import base_environment

pytestmark = pytest.mark.process


@pytest.mark.parametrize("healthy", ["0.1.0", "0.2.0"])
def test_only_the_hung_release_is_stuck(tmp_path, capsys, healthy):
    hosts = Hosts(tmp_path, capsys)
    if healthy == "0.1.0":  # It has no dashboard.
        hosts.nodes["n2"].settings["page_listen"] = None
    n2, n3 = (base_environment() | releases.get(name).environment for name in (healthy, "0.6.0"))
    with hosts.running(n2=n2, n3=n3):
        (tmp_path / "n3.hung").touch()
        hosts.cli("n1", "pause --fleet --reason test")
        text = hosts.wait_for("n1", "Node n3 is not ready: it has sent no health report")
        assert "(now 2 of 3)" in text and "Node n2" not in text
