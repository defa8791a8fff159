"""The scripted operator accepts only the new paths that a change of language explains."""

import pytest

from chaos.emails.on_call import is_held_between_languages, is_retry_between_languages, read_advice
from chaos.emails.servers import Entry

CUSTOMER = "customer-004@example.net"
NEW_CALL = f"""
  09:21:04.185Z  Attempt 8, agent-3 on host (run r8, 147 ms).
new call  email (customer-001@example.org)
earlier   email ({CUSTOMER}): done
tenure dedup resolve key --as retry --reason 'checked: it is new work'
"""


@pytest.mark.parametrize(
    ("fleet", "cause", "is_accepted"),
    [
        ("mixed", "its error cannot be rebuilt", True),
        ("mixed", "a step's result was lost", False),
        ("typescript", "its error cannot be rebuilt", False),
    ],
)
def test_new_path_is_accepted_only_for_the_other_language(fleet, cause, is_accepted):
    explanation = f"new path  email ({CUSTOMER}), started 2026-12-30 09:21:04.281Z\n  {cause}"
    assert is_held_between_languages(explanation, fleet) is is_accepted


def test_advice_is_about_the_new_call() -> None:
    assert [each.customer for each in read_advice(NEW_CALL)] == ["customer-001@example.org"]


@pytest.mark.parametrize(
    ("fleet", "sender", "is_excused"),
    [("mixed", "agent-2", True), ("mixed", "agent-1", False), ("python", "agent-2", False)],
)
def test_held_retry_is_excused_only_between_languages(fleet, sender, is_excused):
    assert is_retry_between_languages(NEW_CALL, fleet, [Entry(CUSTOMER, "Offer", sender)]) is is_excused
