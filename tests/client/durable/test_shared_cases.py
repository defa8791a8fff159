"""The tables of inputs and of unfinished calls, which the TypeScript client runs too."""

import datetime
import inspect
import json
import re
from pathlib import Path

import pytest
import tenure
import tenure.testing

from tests.client.durable.support import fail_first

TABLES = Path(__file__).parents[3] / "clients/conformance"
ABSENT = {"$absent": True}
CLOCKS = {
    "seconds": datetime.datetime.timestamp,
    "milliseconds": lambda at: int(at.timestamp() * 1000),
    "iso": datetime.datetime.isoformat,
    "date": lambda at: at,
}
ERRORS = {
    "timeout": TimeoutError,
    "doubt": TimeoutError,
    "rejected": tenure.NotDone,
    "error": ValueError,
    "budget": tenure.OverBudget,
    "limit": tenure.LimitReached,
}


def list_cases(table):
    groups = json.loads((TABLES / table).read_text())["cases"]
    cases = ((group, each) for group in groups for each in groups[group] if each.get("only") != "typescript")
    return [pytest.param(each, id=f"{group}: {each['case']}") for group, each in cases]


def build(value):
    match value:
        case {"$class": name, **fields}:
            instance = tenure.data(type(name, (), {}))()
            vars(instance).update(build(fields))
            return instance
        case {"$now": form}:
            return CLOCKS[form](datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=value.get("plus", 0)))
        case {"$range": length}:
            return [*range(length), *value.get("then", ())]
        case dict():
            return {name: build(each) for name, each in value.items()}
        case list():
            return list(map(build, value))
    return value


def call_effect(inputs, varies=()):
    def send(*args, **kwargs):
        pass

    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    send.__signature__ = inspect.Signature([inspect.Parameter(name, kind, default=None) for name in inputs])
    passed = [build(each) for each in inputs.values() if each != ABSENT]
    tenure.effect(send, key=lambda *_, **__: 7, varies=varies)(*passed)


@pytest.mark.parametrize("case", list_cases("inputs.json"))
def test_other_inputs_match_the_table(case):
    def handler(run):
        if run.attempt == 1:
            call_effect(case["recorded"])
        fail_first(run)
        call_effect(case["present"], case.get("varies", ()))

    ended = tenure.testing.run(handler, attempts=2)
    assert ended.state == ("held" if case["differ"] else "succeeded"), ended.error
    named = re.search("for another value of (.*?), so that", ended.error)
    assert sorted(named[1].split(", ") if named else ()) == sorted(case["differ"])


@tenure.resource
class Program:
    def __init__(self):
        self.starts = []

    def play(self, run, calls):
        for call in calls:
            try:
                self._make(run, call)
            except Exception:  # noqa: BLE001
                self.play(run, call.get("catch", ()))

    def _make(self, run, call):
        if "checkpoint" in call:
            run.checkpoint("saved")
            self.starts.append("checkpoint")
            return
        label = call.get("effect") or call["step"]
        name, item = label.split()

        def work(item):
            self.starts.append(label)
            self.play(run, call.get("inside", ()))
            if "outcome" in call:
                raise ERRORS[call["outcome"]](f"<{label}>")

        # ``call`` has the outcome, which differs between the tries of one call.
        if "step" in call:
            function = tenure.step(work, name=name, key="item", varies="call")
        else:
            in_doubt = "raise" if call.get("outcome") == "doubt" else "repeat"
            function = tenure.effect(work, name=name, key="item", varies="call", in_doubt=in_doubt)
        if call.get("line") == 2:
            function(item)
            return
        function(item)


@pytest.mark.parametrize("case", list_cases("unfinished.json"))
def test_unfinished_calls_match_the_table(case):
    program = Program()
    ended = tenure.testing.run(lambda run: program.play(run, case["calls"]), attempts=1)
    assert program.starts == case["starts"]
    if ended.state in ("succeeded", "held"):
        assert ended.state == case["ends"], ended.error
    else:
        assert re.findall(r"<(.*?)>", ended.error) == case["ends"], ended.error
