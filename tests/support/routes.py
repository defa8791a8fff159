"""Checks that the tests of all web frameworks share. A route takes the name of its answer, and a key."""

from collections import Counter
from uuid import uuid4

import pytest
import tenure


class Routes:
    """Decorates routes, counts their runs, and calls them through ``post``, which returns (status, headers, body)."""

    def __init__(self, agent, **options):
        self.runs = Counter()
        self.agent = agent
        self.options = options
        self.post = None

    def once(self, function):
        identify = {"key": lambda *_, key, **__: key, "payload": lambda *_, answer, **__: answer}
        return self.agent.idempotent(**identify, **self.options)(function)

    def check_stored(self, path, status):
        key = uuid4().hex
        first = self.post(f"{path}/{key}")
        assert first[0] == status
        assert self.post(f"{path}/{key}") == first
        assert self.runs[key] == 1
        return first

    def check_failed(self, path, status):
        key = uuid4().hex
        assert self.post(f"{path}/{key}")[0] == status
        if self.options.get("on_owner_loss") == "retry":
            assert self.post(f"{path}/{key}")[0] == status
            assert self.runs[key] == 2
        else:
            with pytest.raises(tenure.RecordUnknown):
                self.post(f"{path}/{key}")
            assert self.runs[key] == 1

    def check_streamed(self, path, body):
        key = uuid4().hex
        assert self.post(f"{path}/{key}")[2] == body
        with pytest.raises(tenure.ResultNotKept, match="a stream or a file"):
            self.post(f"{path}/{key}")
        assert self.runs[key] == 1


POLICIES = [{}, {"one_write": True}, {"on_owner_loss": "retry"}]
