"""Storing and reading the results of idempotent functions, without a sidecar."""

from __future__ import annotations

from typing import Any

import pytest
from tenure._durable.error_policy import ErrorPolicy
from tenure._durable.idempotency import EffectOptions
from tenure._session.records.attempts import AttemptState
from tenure._session.records.dedup import Attempt, Completed, JsonSerializer


async def test_unstorable_or_unreadable_result_error_explains_why() -> None:
    unused: Any = None
    result: Any = {"ok": 1}
    with pytest.raises(TypeError, match=r"not dict: encode it, as in json\.dumps"):
        await Attempt(AttemptState(unused, unused, "k", 1, unused)).complete(result)
    by_hand = Completed("k", 1, b"by hand", 0)
    with pytest.raises(ValueError, match="Expecting value") as caught:
        EffectOptions(JsonSerializer(), "retry", ErrorPolicy()).replay(by_hand)
    assert "stored result of attempt 1 at 'k'" in caught.value.__notes__[0]
