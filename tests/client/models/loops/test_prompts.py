import time

import pytest
from tenure._models.loops.prompts import Prompt


def compare(first, second):
    """Return whether two prompts have the same input, and the same dates."""
    one = Prompt(f"Help. {first}").digest_parts()
    other = Prompt(f"Help. {second}").digest_parts()
    return one.whole == other.whole, one.dates == other.dates


@pytest.mark.parametrize(
    ("first", "second"),
    [("2030-01-02T03:04:05", "2030-01-02T13:14:15.5"), ("11:59 AM", "12:01 PM"), ("May 2, 9:00", "May 2, 10:00")],
)
def test_clock_is_no_input(first, second):
    assert compare(first, second) == (True, True)


def test_present_timestamp_is_no_input():
    now = int(time.time())
    assert compare(now, (now + 60) * 1000) == (True, True)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("2030-01-02", "2030-01-03"),
        ("Thursday, January 31, 2030", "Friday, February 1, 2030"),
        ("Thu Jan 31 23:59:00 2030", "Fri Feb  1 00:01:00 2030"),
        ("1st May 2030", "2nd May 2030"),
        ("31.1.2030", "1.2.2030"),
    ],
)
def test_date_is_noticed_but_no_input(first, second):
    assert compare(first, second) == (True, False)


@pytest.mark.parametrize(
    ("first", "second"),
    [("ann", "bob"), ("customer April", "customer June"), ("March 2030", "May 2030"), ("4155550101", "4155550102")],
)
def test_other_text_is_input(first, second):
    assert compare(first, second) == (False, True)
