from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from chaos.handlers import on_sidecar
from chaos.handlers.command import check
from chaos.handlers.generator import generate


@pytest.mark.gate
def test_handlers_end_as_undisturbed_on_real_sidecar() -> None:
    with on_sidecar.start() as play, ThreadPoolExecutor(16) as pool:
        results = list(pool.map(lambda seed: check(play, generate(Random(seed))), range(32)))
    assert [str(each) for each in results if each.verdict.is_finding] == []
    assert {"killed", "dropped", "settled", "approved"} <= {event.kind for each in results for event in each.events}
