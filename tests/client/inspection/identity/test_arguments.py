"""The summaries that operators read show a call's data, but not its credentials."""

import json

import pytest
from tenure._inspection.identity.arguments import describe_arguments, summarize


@pytest.mark.parametrize(
    "value",
    [
        "postgres://ann:hunter2@db/shop",
        "redis://:a@hunter2@cache",
        f"https://ann:hunter2{'x' * 100}@shop.example",
        "https://shop.example/pay?order=7&access_token=hunter2",
        "https://hooks.slack.com/services/T1/B2/hunter2",
        "host=db password=hunter2",
        "Authorization: Bearer hunter2",
        "Authorization: Basic hunter2",
        f"https://{'hunter2' * 3}@git.example",
        *(f"use {prefix}{'hunter2' * 3}" for prefix in ("sk_live_", "ghp_", "xoxb-", "sk-", "AIza")),
        [("Accept", "*/*"), ("X-Api-Key", "hunter2")],
        [[b"authorization", "hunter2"]],
        {"Authorization": "hunter2", "basicAuth": ("ann", "hunter2"), "accessKey": "hunter2"},
    ],
)
def test_credential_is_masked(value):
    assert "hunter2" not in summarize({"value": value}) + describe_arguments({"value": value})


@pytest.mark.parametrize("length", range(0, 80, 7))
def test_long_summary_is_the_start_of_the_whole(length):
    arguments = {"messages": [{"role": "user", "content": "x" * length}] * 12, "model": "large"}
    assert summarize(arguments) == json.dumps(arguments)[:256]


def test_ordinary_data_is_shown():
    arguments = {"author": "ann", "url": "https://shop.example:8443/@ann?order=7", "plan": "Basic subscription"}
    assert json.loads(summarize(arguments)) == arguments
