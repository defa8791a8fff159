"""The doubles' store: journal pages, lost steps, and the claims of effects with job scope."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

import pytest
import tenure
from tenure import testing
from tenure.testing._fake.history import first_run
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2

from chaos.handlers.in_memory import drop_steps

RUN = first_run("shop", job_pb2.JobSpec(), 0)
OCCURRENCE = RUN.idempotency_key


@pytest.fixture
def store() -> Store:
    """A store with a keyed effect before and after each of two steps."""
    store = Store(now_ms=lambda: 1)
    for key in ("a", "step-1", "b", "step-2", "c"):
        if key.startswith("step"):
            store.save_step(RUN, job_pb2.SaveStepRequest(key=key, result=b"1"))
            continue
        placement = dedup_pb2.Placement(decorated=True, key_definition="order")
        store.begin(dedup_pb2.BeginRecordRequest(key=key, placement=placement), "default", "s1", RUN)
        store.finish(store.records[key], dedup_pb2.RECORD_STATE_COMPLETED)
    save_page(store, 1, b"first")
    return store


def save_page(store: Store, number: int, content: bytes) -> None:
    store.save_step(RUN, job_pb2.SaveStepRequest(key=f"page-{number}", result=content, journal_page=number))


def list_after_loss(store: Store) -> list[str]:
    return [each.key for each in store.effects(OCCURRENCE) if each.placement.after_loss]


@pytest.mark.parametrize(("content", "second"), [(b"first", b"second"), (b"new", b"")])
def test_only_a_new_first_page_replaces_the_journal(store: Store, content: bytes, second: bytes) -> None:
    save_page(store, 2, b"second")
    save_page(store, 1, content)
    assert [store.get_step(RUN, key).result for key in ("page-1", "page-2")] == [content, second]


def test_drop_marks_later_effects_and_keeps_the_journal(store: Store) -> None:
    drop_steps(store, OCCURRENCE, "step-2")
    assert (list_after_loss(store), list(store.steps[OCCURRENCE])) == (["c"], ["step-1"])
    assert store.get_step(RUN, "page-1").result


def test_eviction_marks_later_effects_and_removes_the_journal(store: Store) -> None:
    store.evict_steps(OCCURRENCE)
    assert (list_after_loss(store), store.steps, store.pages) == (["b", "c"], {}, {})


def test_rejection_stands_for_later_occurrences() -> None:
    @tenure.effect(key="order", scope="job", approval=True)
    def refund(order: int) -> None:
        raise AssertionError("nobody has approved this")

    def handler(run: tenure.SyncRun) -> None:
        with suppress(tenure.ApprovalRejected):
            refund(7)

    with testing.cluster():
        assert testing.run(handler, approve=False).state == "succeeded"
        later = testing.run(handler, due=datetime(2030, 1, 1, tzinfo=UTC))
    assert isinstance(later.exception, tenure.RecordInProgress)
    assert (later.exception.facts["cause"], later.approval_requests) == ("rejection", ())
