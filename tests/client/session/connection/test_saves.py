"""An ending waits for the saves of its lease or run. The TypeScript client runs the same scripts."""

from __future__ import annotations

import asyncio
import json
import time
from unittest.mock import Mock

import pytest
import tenure
from tenure._session.connection import session as kinds
from tenure._session.connection.session import Kind, Operation
from tenure.v1 import session_pb2

from tests.client.session_helpers import Clock, attached_session
from tests.support.sidecars import ROOT

CASES = json.loads((ROOT / "clients/conformance/endings.json").read_text())
KINDS = {each.field: each for each in vars(kinds).values() if isinstance(each, Kind)}
ERRORS = {
    "reject": {"code": 9, "detail": {"reason": "TOKEN_STALE", "outcome": "OUTCOME_DEFINITE"}},
    "shed": {"code": 8, "detail": {"reason": "OVERLOADED", "outcome": "OUTCOME_DEFINITE", "retry_delay_ms": 100}},
    "lose": {"code": 14, "detail": {"reason": "OUTCOME_UNKNOWN", "outcome": "OUTCOME_INDEFINITE"}},
}


class Script:
    """A session, and the latest try of each named call."""

    def __init__(self, save="checkpoint_lease", ending="release_lease"):
        self.session = attached_session(Clock())
        self.fields = {"save": save, "later": save, "ending": ending, "other": ending}
        self.tries = {}

    def call(self, *names):
        for name in names:
            field = self.fields.get(name, "check_lease")
            request = getattr(session_pb2.Operation(), field)
            setattr(request, "name" if field.endswith("lease") else "run_id", "b" if name == "other" else "a")
            self.tries[name] = Operation(KINDS[field], time.monotonic() + 600)
            self.tries[name].call = name
            self.tries[name].deliver = Mock()
            self.session.submit(self.tries[name], request)

    def sent(self):
        ids = [each.id for message in iter(lambda: self.session.outgoing(0), None) for each in message.operations]
        return [next(name for name, each in self.tries.items() if each.id == number) for number in ids]

    def answer(self, name, error=None):
        self.session.on_message(session_pb2.ConnectResponse(results=[{"id": self.tries[name].id, "error": error}]))


@pytest.mark.parametrize("title", CASES["scripts"])
async def test_shared_script(title, monkeypatch):
    for pair in CASES["pairs"]:
        script = Script(*pair)
        fillers = [f"check {number}" for number in range(script.session.in_flight_max)]
        delayed = []
        for step in CASES["scripts"][title]:
            match step.split():
                case ["call", *names]:
                    script.call(*names)
                case ["sent", *names]:
                    assert script.sent() == names, (pair, step)
                case ["fill"]:
                    script.call(*fillers)
                    script.sent()
                case ["empty"]:
                    for name in fillers:
                        script.answer(name)
                case ["reconnect"]:
                    script.session.resend_pending()
                case ["abandon", name]:
                    script.session.abandon(script.tries[name])
                case ["delay"]:
                    retry, *arguments = delayed.pop()
                    retry(*arguments)
                case [verb, name]:
                    with monkeypatch.context() as patch:
                        call_later = Mock()
                        patch.setattr(asyncio.get_running_loop(), "call_later", call_later)
                        script.answer(name, None if verb == "accept" else ERRORS[verb])
                    # The session repeats an unknown outcome, and `Connection.call` retries a rejection.
                    delayed.append(call_later.call_args.args[1:] if verb == "lose" else (script.call, name))


async def test_save_that_is_never_retried_frees_its_ending_at_its_timeout():
    script = Script()
    script.call("save", "ending")
    script.sent()
    script.tries["save"].expires_at = 0
    woken = asyncio.Event()
    script.answer("save", ERRORS["shed"])
    script.session.hooks.wake = woken.set
    await asyncio.wait_for(woken.wait(), 60)
    assert (script.sent(), script.session.saves.queues) == (["ending"], {})


def test_end_of_session_fails_a_held_ending_definitely():
    script = Script("save_step", "complete_run")
    script.call("save", "ending")
    script.sent()
    script.session.end("expired")
    assert type(script.tries["ending"].deliver.call_args.args[1]) is tenure.SessionLost
    assert script.session.saves.finished.is_set()
