"""The table of replay's decisions, which the TypeScript client runs too."""

from __future__ import annotations

import dataclasses
import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from google.protobuf.json_format import ParseDict
from tenure._durable import decisions
from tenure._durable.calls import Call, call_id
from tenure._durable.decisions import Action, Decision
from tenure._durable.facts import Facts, FailedCall, Lookup
from tenure._durable.input_advice import advise_varies
from tenure._durable.journal import releases
from tenure._durable.journal.entries import Answer, Entry, Outcome, Owed, StoppedCall
from tenure.v1 import dedup_pb2, job_pb2

Fields = dict[str, Any]

TABLE = json.loads((Path(__file__).parents[3] / "clients/conformance/replay.json").read_text())


def list_cases(part: str) -> list[Any]:
    found = []
    for rule, cases in TABLE[part].items():
        found += [
            pytest.param(each, id=f"{rule}: {each['case']}") for each in cases if each.get("only") != "typescript"
        ]
    return found


def build_record(key: str, fields: Fields, begun: int) -> dedup_pb2.Record:
    name, _, detail = key.partition(" ")
    record = dedup_pb2.Record(key=key, name=name, detail=detail, error="held", attempt=1, run_token=1, begun_ms=begun)
    record.ended_ms = record.ended_revision = begun + 5
    record.state = dedup_pb2.RECORD_STATE_COMPLETED
    record.placement.decorated = True
    for field, value in fields.items():
        if field == "state":
            record.state = dedup_pb2.RecordState.Value(f"RECORD_STATE_{value.upper()}")
        elif field == "repeats":
            record.owner_loss = dedup_pb2.OWNER_LOSS_POLICY_RETRY
        elif field in record.DESCRIPTOR.fields_by_camelcase_name:
            ParseDict({field: value}, record)
        else:
            ParseDict({field: value}, record.placement)
    return record


def build_call(fields: Fields) -> Call:
    name, _, detail = fields["key"].partition(" ")
    call = Call(fields["key"], name, detail, is_effect=True)
    call.key_definition = fields.get("keyDefinition", "")
    call.key_for = (lambda other: f"{other} {detail}") if call.key_definition else None
    call.arguments = fields.get("arguments", "")
    call.parent = next(map(Call, fields.get("inside", ())), None)
    call.is_retry = fields.get("isRetry", False)
    return call


def build_facts(record: Fields, known: Fields) -> Facts:
    assert known.keys() <= TABLE["facts"].keys()
    records = [build_record(key, record[key], 10 * number) for number, key in enumerate(record, 1)]
    run = job_pb2.Run(
        has_path=any(each.placement.decorated for each in records),
        checkpoint_revision=known.get("checkpointAt"),
        succeeded_token=known.get("succeededToken"),
        restored=known.get("restored"),
        decisions=[job_pb2.ActionDecision(effect=key, approved=approved) for key, approved in known.get("decided", ())],
    )
    facts = Facts(run, str, lambda name, definition: bool(definition) and name not in known.get("deleted", ()))
    facts.load_effects(records)
    facts.load_answers(Answer(**each) for each in known.get("answers", ()))
    facts.load_covers(known.get("bypassed", {}))
    entries = [Entry(key, key, call=key, **fields) for key, fields in known.get("journal", {}).items()]
    facts.load_calls(entries, is_concurrent=known.get("concurrent", False))
    facts.owed = {key: Owed[name] for key, name in known.get("owed", {}).items()}
    facts.left_out = set(known.get("leftOut", ()))
    requests = {Entry(key, key, call=key, answered=True): 0 for key in known.get("requests", ())}
    facts.unreached_requests.expect(requests, requests, 1)
    if "replacedLoop" in known:
        facts.replaced_loops[2] = known["replacedLoop"]
    note_attempt(facts, known)
    return facts


def note_attempt(facts: Facts, known: Fields) -> None:
    facts.doubts = {each["key"]: build_call(each) for each in known.get("doubts", ())}
    facts.has_repeated_step_since_doubt = known.get("hasRepeatedStep", False)
    facts.hold = known.get("hold", "")
    facts.why_no_effects = known.get("stopped", facts.why_no_effects)
    facts.note_checkpoint_loaded()
    for key in known.get("called", ()):
        reach(facts, build_call({"key": key}))
    for key in known.get("replayed", ()):
        facts.note_replay(key)
        facts.note_request_reached(key)
    for key in known.get("failedAgain", ()):
        facts.note_failure(key, ())
    facts.taken.update(known.get("taken", ()))
    for key in known.get("settled", ()):
        facts.note_settled(key)
    if "lostStepAt" in known:
        facts.note_step_lost(known["lostStepAt"])


def reach(facts: Facts, call: Call) -> None:
    facts.note_call(call)
    facts.note_record(call.key)


def ask_failed_call(facts: Facts, call: Call, error: Fields, given: list[str]) -> Decision | str:
    entry = Entry("", "", failed_token=1, doubt=error.get("doubt", False), owed=Owed[error.get("owed", "NO")])
    entry.outcome = Outcome(error.get("outcome", "error"))
    if decisions.is_still_in_doubt(facts, entry, call.key):
        return "still in doubt"
    failed = FailedCall(
        is_rebuilt="isLost" not in given,
        is_rejection="isRejection" in given,
        is_recovered="isRecovered" in given,
        is_in_effect="isInEffect" in given,
        has_later_result="hasLaterResult" in given,
    )
    decision = decisions.decide_failed_call(facts, entry, failed)
    is_outdated = decisions.is_outdated(facts, entry, is_recovered=failed.is_recovered)
    return "replay and stop" if decision.action is Action.REPLAY and is_outdated else decision


def ask_approval(call: Call, answers: Fields, given: list[str]) -> Decision:
    verdicts = {}
    for arguments, answer in answers.items():
        actor = "" if answer == "expired" else "operator"
        verdicts[arguments] = job_pb2.ActionDecision(effect=call.key, approved=answer == "approved", actor=actor)
    is_needed = decisions.needs_approval(call.key, verdicts.values(), is_required="isRequired" in given)
    return decisions.decide_approval(verdicts.get(call.arguments), is_needed=is_needed)


def ask_effect(facts: Facts, call: Call, given: list[str]) -> Decision:
    reach(facts, call)
    return decisions.decide_effect(facts, call, may_wait="hasWaited" not in given)


def ask(case: Fields) -> list[Any]:
    known = case.get("facts", {})
    given = case.get("given", [])
    fields = case.get("call", {"key": "fetch"})
    facts = build_facts(case.get("record", {}), known)
    call = build_call(fields)
    if case["ask"] == "return":
        hand_overs = [StoppedCall(1, known["handedOverBefore"])] if "handedOverBefore" in known else []
        return decisions.decide_return(facts, hand_overs) or ["succeed"]
    asks = {
        "inputs": lambda: decisions.decide_inputs(
            facts, call, fields["other"], can_run_again="canRunAgain" in given, advise=advise_varies
        ),
        "step": lambda: decisions.decide_step(was_saved="wasSaved" in given, is_usable="isUsable" in given),
        "step result": lambda: decisions.decide_step_result(
            facts, call_id(call.key), is_in_effect="isInEffect" in given
        ),
        "failed call": lambda: ask_failed_call(facts, call, case.get("error", {}), given),
        "key": lambda: decisions.choose_key(facts, call),
        "after own doubt": lambda: "stop" if decisions.may_repeat_doubt(facts, call) else "continue",
        "after stop": lambda: decisions.decide_after_stop(facts, is_in_effect="isInEffect" in given),
        "approval": lambda: ask_approval(call, known.get("verdicts", {}), given),
        "beside requests": lambda: decisions.decide_beside_requests(
            has_requests="hasRequests" in given, is_in_effect="isInEffect" in given
        ),
        "effect": lambda: ask_effect(facts, call, given),
        "meets doubt": lambda: "stop" if decisions.is_earlier_doubt(facts, call) else "continue",
        "lookup": lambda: decisions.decide_lookup(facts, call, Lookup(fields["lookup"]), fields["tryNumber"]),
        "merge": lambda: decisions.decide_merge(facts, call, was_called="wasCalled" in given),
        "unrestored": lambda: decisions.decide_unrestored(facts, call.key),
        "lost turn": lambda: decisions.decide_lost_turn(facts, call, "loop", known.get("lostStepAt", 0)),
    }
    return [asks[case["ask"]]()]


def describe(answer: Decision | str) -> str:
    if isinstance(answer, str):
        return answer
    text = str(answer.action)
    if answer.is_loss:
        text += " after a loss"
    if answer.holds_path:
        text += " the path"
    if answer.about is not None:
        text += f" for {answer.about.key}"
    return text


@pytest.mark.parametrize("case", list_cases("rules"))
def test_decision_matches_the_table(case: Fields) -> None:
    answers = ask(case)
    assert ", ".join(map(describe, answers)) == case["then"]
    if "why" in case:
        assert case["why"] in answers[0].why
    if "inputs" in case:
        assert answers[0].inputs == case["inputs"]


def build_ending_facts(kind: Any, case: Fields) -> Any:
    calls = case["calls"]
    facts: Fields = {}
    for field in dataclasses.fields(kind):
        name = re.sub("_(.)", lambda match: match[1].upper(), field.name)
        members = frozenset(call for call in calls if name in calls[call])
        facts[field.name] = name in case.get("given", ()) if field.type == "bool" else members
    if kind is releases.FailureFacts:
        failed = frozenset(call for call in calls if "notKept" not in calls[call])
        facts.update(raised=frozenset(calls), failed=failed, like_raised=facts["like_raised"] or None)
    return kind(**facts)


@pytest.mark.parametrize("case", list_cases("endings"))
def test_ending_matches_the_table(case: Fields) -> None:
    failure = None if "hasReturned" in case.get("given", ()) else build_ending_facts(releases.FailureFacts, case)
    ending = releases.decide_ending(build_ending_facts(releases.AttemptFacts, case), failure)
    assert {owed.name: sorted(calls) for owed, calls in ending.releases.items() if calls} == case["releases"]
    assert ending.counts is case["counts"]
    assert ending.asks is case.get("asks", False)


@pytest.mark.parametrize(("module", "part"), [(decisions, "rules"), (releases, "endings")])
def test_code_and_design_page_state_every_rule(module: Any, part: str) -> None:
    assert sorted(re.findall(r'# Rule "(.*?)"', Path(module.__file__).read_text())) == sorted(TABLE[part])
    page = (Path(__file__).parents[3] / "docs/design/replay.md").read_text()
    assert [rule for rule in TABLE[part] if f"| {rule} |" not in page and f"rule {rule}" not in page] == []


def test_new_effects_check_each_earlier_one_once() -> None:
    earlier = {f"send {number}": {} for number in range(200)}
    facts = build_facts(earlier, {"called": list(earlier)})
    with mock.patch.object(decisions, "_is_reached", wraps=decisions._is_reached) as checks:
        for number in range(200):
            assert ask_effect(facts, build_call({"key": f"bill {number}"}), []).action is Action.RUN
    assert checks.call_count == len(earlier)


def test_lost_step_withdraws_a_cached_excuse() -> None:
    facts = build_facts({"send ann": {"keyDefinition": "to"}}, {"concurrent": True})
    assert ask_effect(facts, build_call({"key": "bill bob"}), []).action is Action.RUN
    facts.note_step_lost(5)
    assert ask_effect(facts, build_call({"key": "bill cy"}), []).action is Action.WAIT
