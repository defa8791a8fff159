"""The index of elections for reads. Twins check all of it but the campaigns that were turned away."""

from chaos.sim.checkers.twin import restored
from sidecar.core.coordination.elections import LIMITS_WITHOUT_FAMILIES
from tests.core.coordination.campaign import Campaign


def test_load_recalls_campaigns_but_no_locked_command():
    e = Campaign(9, twins=False)
    for number in range(LIMITS_WITHOUT_FAMILIES.per_tenant):
        e.acquire(e.a, name=f"c:{number}")
    e.acquire(e.a, name="c:late")
    e.acquire(e.a, name="nightly", election=None)
    for machine in (e.machine, restored(e.machine)):
        assert machine.election_index.turned_away == {"t": {"c:late": 0}}
