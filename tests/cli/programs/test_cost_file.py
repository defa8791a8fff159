"""The cost file of a program, read while it is written."""

import os

import pytest
from hypothesis import given, strategies

from sidecar.cli.programs.cost_file import READ_BYTES_MAX, CostFile


@pytest.fixture
def costs(tmp_path):
    return CostFile(tmp_path / "cost")


def drain(costs, *, final=False):
    while costs.read(final=final):
        pass
    return costs.take()


def append(costs, data):
    with costs.path.open("ab") as file:
        file.write(data)


TEXT = b"\xef\xbb\xbfusd=.5 tokens=10\r\nusd=1.5e-06\ntokens=5"


@pytest.mark.gate
@given(cuts=strategies.sets(strategies.integers(0, len(TEXT))))
def test_the_sum_does_not_depend_on_where_writes_are_split(tmp_path_factory, cuts):
    costs = CostFile(tmp_path_factory.mktemp("cost") / "cost")
    taken = []
    for start, end in zip([0, *sorted(cuts)], [*sorted(cuts), len(TEXT)], strict=True):
        append(costs, TEXT[start:end])
        taken.append(drain(costs))
    taken.append(drain(costs, final=True))
    assert [sum(filter(None, unit)) for unit in zip(*taken, strict=True)] == [500_002, 15]
    assert not costs.problem


def test_unreported_unit_stays_unknown(costs):
    assert drain(costs) == (None, None)
    append(costs, b"usd=0\n")
    assert drain(costs) == (0, None)
    assert drain(costs) == (None, None)


def test_rewritten_cost_total_is_counted_once_and_never_decreases(costs):
    taken = []
    for total in ("usd=1\n", "usd=3\n", "", "usd=2\n", "usd=10.5\n"):
        costs.path.write_text(total)
        taken.append(drain(costs)[0])
    assert taken == [1_000_000, 2_000_000, None, None, 7_500_000]


@pytest.mark.parametrize("bad", [b"usd=nan", b"usd=-1", b"eur=1", b"\xff", b"x" * 3 * READ_BYTES_MAX], ids=range(5))
def test_malformed_term_does_not_discard_valid_terms(costs, bad):
    append(costs, b"usd=1 " + bad + b"\nusd=2\n")
    assert drain(costs) == (3_000_000, None)
    assert "is not a cost; write usd=0.012" in costs.problem


def test_cost_file_accepts_job_file_amount_syntax(costs):
    append(costs, b"usd=$0.50 USD=3 Tokens=2k tokens=1.5M\n")
    assert (drain(costs), costs.problem) == ((3_500_000, 1_502_000), "")


def test_a_long_file_counts_in_full(costs):
    append(costs, b"tokens=7\n" * 120_000)
    assert drain(costs, final=True) == (None, 840_000)


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir])
def test_non_regular_file_does_not_block_reader(costs, make):
    make(costs.path)
    assert drain(costs, final=True) == (None, None)
    assert "cannot be read" in costs.problem


@pytest.mark.parametrize(
    ("text", "estimate"),
    [
        (b"usd=null usd=1 usd=2 USD=0,5 tokens=7", (4_000_000, None)),
        (b"usd=1 tokens=7 usd=1,tokens=9", (1_000_000, 7)),
        (b"usd=1 model=large tokens=1,000", (None, None)),
    ],
)
def test_malformed_amount_is_estimated_from_the_largest_valid_one(costs, text, estimate):
    append(costs, text)
    drain(costs, final=True)
    assert costs.estimate_malformed() == estimate
