import pytest

from sidecar.core.extensions.budgets import run_caps
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.text.money import format_amount, round_quoted


@pytest.mark.parametrize(
    ("micros", "text"),
    [
        (0, "$0"), (1, "$0.000001"), (1_234, "$0.00123"), (175_675, "$0.176"), (400_000, "$0.40"), (999_499, "$0.999"),
        (999_500, "$1"), (1_234_565_000, "$1,234.57"),
    ],
)  # fmt: skip
def test_dollars_are_rounded(micros, text):
    assert format_amount(Unit.USD_MICROS, micros) == text


def test_model_tokens_stay_exact():
    assert format_amount(Unit.TOKENS, 175_675) == "175,675 tokens"


def test_only_the_cores_sentence_is_rounded_in_an_error():
    stored = run_caps.describe_refusal(Unit.USD_MICROS, Cost(123_456), Cost(234_567), "t", run_caps.Booked())
    shown = round_quoted(f"the rate is $0.123456: {stored}")
    assert shown.startswith("the rate is $0.123456: ") and "spend $0.123, and it needs at least $0.235." in shown
