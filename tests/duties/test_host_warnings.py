"""Which clocks and disks the warnings name."""

import pytest

from sidecar.duties.host_warnings import warn_of_clocks, warn_of_disks


@pytest.mark.parametrize(
    ("offsets_ms", "expected"),
    [
        ((), []),
        ((0,), []),
        ((0, 900, -900), []),
        ((0, -8_000, -8_010), ["the clock of n1 is 8.0 s ahead of the others"]),
        ((0, 5, -8_000), ["the clock of n3 is 8.0 s behind the others"]),
        ((0, 8_000), ["the clocks of n1, n2 differ by 8.0 s"]),
        ((0, 4_000, -4_000), ["the clocks of n1, n2, n3 differ by 8.0 s"]),
    ],
)
def test_only_an_outvoted_clock_is_blamed(offsets_ms, expected):
    found = warn_of_clocks({f"n{at}": ms for at, ms in enumerate(offsets_ms, 1)})
    assert [each.partition(":")[0] for each in found] == expected


def test_only_slow_disks_are_named():
    (warning,) = warn_of_disks({"n1": 50, "n2": 500})
    assert "n2 takes 500 ms" in warning
