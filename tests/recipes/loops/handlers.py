"""Handlers and tools that work with every adapter."""

import pytest
import tenure

from tests.recipes.loops.spec import AgentSpec
from tests.recipes.loops.world import post

all_modes = pytest.mark.parametrize("mode", ["async", "stream", "sync"])


def tool(case, name, before=lambda: None):
    def function(case: str, note: str) -> str:
        """Act in the shop."""
        before()
        return post(shop_url, name, note)

    shop_url = case.shop_url
    function.__name__ = name
    function.__qualname__ = name
    return function


def handler_for(framework, mode, case, tools, *, then=lambda run: None, answers=None, **options):
    spec = AgentSpec(case.base_url, tools, stream=mode == "stream", **options)
    answers = [] if answers is None else answers

    async def handler(run):
        with tenure.providers.patient:
            answers.append(await framework.run(spec, "Check order 2."))
        then(run)

    def sync_handler(run):
        with tenure.providers.patient:
            answers.append(framework.run_sync(spec, "Check order 2."))
        then(run)

    return sync_handler if mode == "sync" else handler
