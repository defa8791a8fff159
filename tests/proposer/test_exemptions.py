from sidecar.core.machine import Machine
from sidecar.proposer.exemptions import FOLLOW_UPS, SHEDDABLE


def test_each_name_is_a_command():
    assert {*FOLLOW_UPS, *SHEDDABLE} <= {kind.__name__ for kind in Machine().commands}
