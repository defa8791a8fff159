"""When an access token gets a warning, and who sees it."""

import re

import pytest

from sidecar.core.extensions.access.tokens import Token
from sidecar.core.kernel.identity import Role
from sidecar.services.calls.caller import Access, Peer
from sidecar.services.diagnoses.token_warnings import DAY_MS, warn_of_tokens
from sidecar.services.overview import operations
from tests.cli.cluster.test_warnings import do
from tests.cli.cluster.test_warnings import site as site

HOUR_MS = 3_600_000
ADMIN = Peer("", Access("ann", Role.ADMIN))


def token(name, life_ms):
    made = {"made_by": "ann", "made_wall_ms": 0, "expires_wall_ms": life_ms}
    return Token(tenant="", name=name, digest=name.encode(), role=Role.VIEWER, **made)


@pytest.mark.parametrize(("life_ms", "from_ms"), [(365 * DAY_MS, 335 * DAY_MS), (15 * HOUR_MS, 10 * HOUR_MS)])
def test_warning_covers_only_the_end_and_no_link(life_ms, from_ms):
    tokens = [token(name, life_ms) for name in ("reports", "page-0123abcd", "dev-page")]
    times = (0, from_ms - 1, from_ms, life_ms - 1, life_ms)
    assert [len(warn_of_tokens(tokens, ADMIN, at_ms)) for at_ms in times] == [0, 0, 1, 1, 0]


def test_only_the_most_urgent_are_named():
    found = warn_of_tokens([token(f"t{number}", DAY_MS - number) for number in range(9)], ADMIN, DAY_MS - 10)
    assert [each.split()[3] for each in found[:3]] == ["t8", "t7", "t6"]
    assert found[3:] == ["and 6 more access tokens: `tenure auth token ls`"]


async def test_cached_overview_shows_each_caller_only_its_tokens(site):
    await site.start()
    site.patch.setattr(operations, "SCAN_INTERVAL_S", 600)
    roles = {"ann": "operator", "bob": "viewer", "eve": "viewer --all-tenants"}
    secrets = {name: await do(f"auth token create {name} --role {role} --reason test") for name, role in roles.items()}
    site.move_clock(89 * DAY_MS)
    for caller, visible in (("", ["ann", "bob", "eve"]), ("ann", ["ann", "bob"]), ("bob", ["bob"]), ("eve", ["eve"])):
        site.patch.setenv("TENURE_TOKEN", secrets.get(caller, "").strip())
        text = await do("status")
        assert re.findall(r"access token (\w+) expires", text) == visible
        assert ("Ask an operator" in text) == (len(visible) == 1)
