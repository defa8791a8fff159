"""Rewording a message changes no decision of the sidecar."""

from __future__ import annotations

import ast
import re

import pytest

from tests.structure.source import fits, modules, nodes_of

pytestmark = pytest.mark.gate

TEXTS = {"reason", "cause", "interrupt_cause", "message", "error", "explanation", "schedule_text", "why_no_retry"}
TEXTS |= {"advice", "options_text", "clock_change", "not_ready_reason"}
# The parsers of text that older releases have stored or sent.
PARSERS = ("sidecar.core.legacy", "sidecar.text.frozen")
# These read the errors of a user's program, a webhook's receiver, OpenSSL and tomllib.
FOREIGN_TEXT = ("sidecar.cli.programs.worker", "sidecar.cli.webhooks", "sidecar.tls.contexts", "sidecar.text.decoding")


def takes_text_apart(node: ast.AST) -> bool:
    if isinstance(node, ast.Attribute) and re.fullmatch("(starts|ends)with|r?partition|r?split", node.attr):
        text = ast.unparse(node.value)
    elif isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
        text = ast.unparse(node.comparators[0]) if isinstance(node.left, ast.Constant) else ""
    else:
        return False
    return text == "str(error)" or text.rpartition(".")[2] in TEXTS


def test_only_the_parsers_take_reasons_and_messages_apart() -> None:
    for example in ('row.reason.startswith("resolved")', '"in the gap" in message'):
        assert any(map(takes_text_apart, ast.walk(ast.parse(example))))
    for name, path in modules():
        if fits(name, "sidecar") and not any(fits(name, each) for each in (*PARSERS, *FOREIGN_TEXT)):
            found = [ast.unparse(node) for node in nodes_of(path) if takes_text_apart(node)]
            assert not found, f"{name}: decide by a type of core/jobs/reasons.py, a reason code or a fact"
