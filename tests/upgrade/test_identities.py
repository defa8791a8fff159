"""Calls keep the identities under which a release has stored them, whatever their arguments are."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.sim import releases

pytestmark = pytest.mark.process

SEEDS = 300


def identify(environment):
    command = [sys.executable, "-P", str(Path(__file__).with_name("identifier.py")), str(SEEDS)]
    # In a graph's node, an object without fields counts by its stored form, which can depend on the hash seed.
    output = subprocess.check_output(command, env=os.environ | environment | {"PYTHONHASHSEED": "0"}, timeout=600)
    return [json.loads(line) for line in output.splitlines()]


def test_odd_arguments_keep_their_identities():
    released = identify(releases.get("0.7.0").environment)
    for ours, theirs in zip(identify({}), released, strict=True):
        assert ours == theirs

    # The sample has accepted calls, rejected ones, and results that refer to messages.
    assert SEEDS < sum(isinstance(each["step"], str) for each in released) < len(released)
    assert sum("@message-" in str(each["result"]) for each in released) > SEEDS / 10
