"""Explanations and actions follow from the core's facts, in random histories of one job."""

import random
from functools import cache
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from tenure.v1 import job_pb2, story_pb2

from sidecar.cli.jobs.explain import explanation_lines
from sidecar.core import commands as c
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.retries import Retries, key_of
from sidecar.core.jobs.specification import STARTING_DEADLINE_MAX_MS
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Rejected
from sidecar.services.calls.access.redaction import for_caller
from sidecar.services.stories import StoryReader
from sidecar.story import cautions
from sidecar.text.short_keys import hide_key
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO
from tests.core.jobs.test_repeats import AT_MOST_ONCE, History

pytestmark = pytest.mark.gate

SEEDS = 40


class Life(History):
    def do(self, command, by=None):
        """Apply a command without the twins, which are slow."""
        self.now_ms += 1
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command, by=by))[0]

    def rows(self):
        return self.machine.occurrences("t", "j", None, 100)

    def disturb(self, chance):
        choices = [self.schedule, self.trigger, lambda: self.miss(1), self.leave, self.restore, self.recover]
        choices += [self.recover, lambda: self.wait(8 * DAY_MS), self.schedule_with_lost_record, self.starve]
        if rows := self.rows():
            self.created = row = chance.choice([each for each in rows if each.run] or rows)
            choices += [lambda: self.retry(repeat_at_most_once=True)]
            choices += [lambda: self.repeat(row.due_ms)] * 3
            if row.run:
                choices += [self.complete, self.fail, self.fail, lambda: self.fail(not_now=True), self.doubt] * 2
        chance.choice(choices)()

    def repeat(self, due_ms):
        self.do(self._command(due_ms, repeat_forgotten=True, repeat_at_most_once=True))

    def starve(self):
        self.leave()
        self.trigger(payload=b"work")
        self.wait(STARTING_DEADLINE_MAX_MS)

    def doubt(self):
        self.session = self.holder["session"]
        self.effect(f"mail{self.now_ms}", in_doubt=True)
        self.complete()

    def recover(self):
        if self.machine.effective_switch("t", "j"):
            self.resume_fleet()
        self.session = self.join()

    def schedule_with_lost_record(self):
        self.leave()
        self.schedule()
        owner = self.join(slots=0)
        key = self.machine.idempotency_key(self.row)
        self.do(c.BeginRecord(tenant="t", key=key, session=owner, owner_loss=c.OwnerLoss.UNKNOWN))
        self.leave(owner)
        self.recover()

    def tell(self, row):
        runtime = Mock()
        runtime.proposer.machine = self.machine
        runtime.proposer.cluster_now_ms = lambda: self.now_ms
        runtime.clock.wall_ms = lambda: EPOCH_MS + self.now_ms
        runtime.spans = None
        return for_caller(StoryReader(runtime).tell(row), hide_key, is_viewer=False)

    def demands_confirmation(self, row):
        command = c.RetryOccurrence(tenant="t", job="j", due_ms=row.due_ms, sequence=row.sequence, **WHO)
        found = self.machine._context.part(Retries).check(
            command, Role.OPERATOR, self.machine.occurrence(*key_of(command))
        )
        return isinstance(found, Rejected) and ("cause", "at_most_once") in found.facts


class Seen(NamedTuple):
    told: Any
    demanded: bool


@cache
def observe(at_most_once):
    """Return each state that an occurrence has had, and whether the core demanded a confirmation then."""
    seen = {}
    for seed in range(SEEDS):
        chance = random.Random(seed)
        life = Life(LEVEL, history_count=chance.choice((1, 5)), **AT_MOST_ONCE if at_most_once else {})
        for _ in range(14):
            life.disturb(chance)
            for row in life.rows():
                demanded = life.demands_confirmation(row)
                key = (seed, row.due_ms, row.sequence, row.state, row.reason, row.attempt, demanded)
                key += (life.machine.why_no_retry(row) is None,)
                if key not in seen:
                    seen[key] = Seen(life.tell(row), demanded)
    return list(seen.values())


def test_shown_start_agrees_with_what_a_retry_demands():
    kinds = set()
    for told, demanded in observe(at_most_once=True):
        row = told.occurrence
        if not row.can_retry:
            continue
        # Here the core demands nothing, but the work must not be called unstarted.
        is_unknown = row.reason == Why.RECORD_UNKNOWN
        assert row.may_have_started == (demanded or is_unknown), row
        assert (cautions.AT_MOST_ONCE in cautions.list_warnings(row, told.job)) == row.may_have_started
        for action in (each for each in told.story.actions if each.HasField("retry_occurrence")):
            assert action.retry_occurrence.repeat_at_most_once == row.may_have_started
        is_called_unstarted = told.story.cause == story_pb2.CAUSE_NEVER_STARTED
        assert is_called_unstarted == ("never started" in told.story.explanation)
        assert is_called_unstarted == (row.held and not row.may_have_started)
        kinds.add("own" if row.attempt else "restored" if row.restored else "other" if demanded else "none")
    assert kinds == {"own", "restored", "none", "other"}


def reword(message):
    """Change the case of each sentence that the sidecar has composed, so that no pattern would match it."""
    for field, value in message.ListFields():
        name = field.name.removeprefix("brief_")
        if name in ("periods", "questions", "actions"):
            for each in value:
                reword(each)
        elif name == "notes":
            value[:] = [each.swapcase() for each in value]
        elif name in ("text", "label", "advice", "explanation"):
            setattr(message, field.name, value.swapcase())


def summarize(told, story):
    texts = {"explanation": story.explanation, "brief_explanation": story.brief_explanation}
    response = job_pb2.ExplainOccurrenceResponse(occurrences=[told.occurrence], job=told.job, **texts)
    return "\n".join(explanation_lines(response, [story], "t/j", 0)).lower()


def test_rewording_changes_nothing_else_in_a_summary():
    for told, _ in observe(at_most_once=False):
        story = story_pb2.Story.FromString(told.story.SerializeToString())
        reword(story)
        assert story != told.story and summarize(told, story) == summarize(told, told.story)
        assert "'no'" not in told.story.brief_explanation, "the error has a line of its own"
