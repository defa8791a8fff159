"""The rows of Django and SQLAlchemy, and the lazy objects around them, are inputs that need no mark."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PLACES = "keyless keyed self list closure lazy_keyless lazy_keyed proxy_keyless proxy_keyed proxy_from_before_the_run"
both_libraries = pytest.mark.parametrize("library", ["django", "sqlalchemy"])


@pytest.fixture(scope="module")
def check(tmp_path_factory):
    command = [sys.executable, Path(__file__).with_name("library") / "with_customers.py"]
    output = subprocess.check_output(command, cwd=tmp_path_factory.mktemp("rows"), text=True, timeout=300)
    seen = json.loads(output.partition("SEEN")[2])

    def check(case, *expected, cause=""):
        outcome, error = seen[case]
        assert outcome == list(expected), error
        assert cause in error

    return check


@both_libraries
@pytest.mark.parametrize("place", PLACES.split())
def test_only_the_same_customer_is_replayed(check, library, place):
    check(f"{library} {place}", "succeeded", 1)
    check(f"{library} {place} other", "held", 1)


@both_libraries
def test_keyless_calls_differ_by_row_and_by_amount(check, library):
    check(f"{library} two_customers_and_amounts", "succeeded", 1, 1, 2)


@both_libraries
@pytest.mark.parametrize("case", ["saved", "list_saved"])
def test_saved_and_reloaded_row_is_not_held(check, library, case):
    check(f"{library} {case}", "succeeded", "paid", "shipped")


@pytest.mark.parametrize("case", ["django uncommitted", "django list_partly_saved", "sqlalchemy uncommitted"])
def test_uncommitted_change_is_held(check, case):
    check(case, "held", "paid")


def test_loaded_columns_count_only_where_they_cannot_expire(check):
    check("django edited_outside", "held", 1, cause="customer.status")
    check("sqlalchemy edited_outside", "succeeded", 1)


@both_libraries
def test_assigned_column_counts(check, library):
    check(f"{library} assigned_alike", "succeeded", 1)
    check(f"{library} assigned_otherwise", "held", 1, cause="customer.status")


@both_libraries
def test_approval_shows_and_covers_loaded_columns(check, library):
    check(f"{library} approved", "succeeded", "saw open", "open")
    check(f"{library} approved edited", "succeeded", "saw open", "saw edited", "edited")


def test_approval_of_an_expired_row_is_asked_once(check):
    check("sqlalchemy approved expired", "succeeded", "saw None", "open")


def test_filling_a_cached_property_is_no_change(check):
    check("django cached", "succeeded")
