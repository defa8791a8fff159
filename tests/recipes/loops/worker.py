"""The agent process that test_crashes.py kills. A fork server imports this module, and with it all frameworks."""

import asyncio
import time

import tenure

from tests.recipes.loops.spec import FRAMEWORKS, AgentSpec, load
from tests.recipes.loops.world import post

MODULES = {name: load(name) for name in FRAMEWORKS}


def serve(address, job, framework, mode, base_url, shop_url, mcp_url):
    @tenure.step
    def look_up(case: str, note: str) -> str:
        """Return the state of an order."""
        return post(shop_url, "look_up", note)

    def refund(case: str, note: str) -> str:
        """Refund an order."""
        return post(shop_url, "refund", note)

    def label(case: str, note: str) -> str:
        """Print a return label."""
        return post(shop_url, "label", note)

    async def label_async(case: str, note: str) -> str:
        """Print a return label."""
        return await asyncio.to_thread(label, case, note)

    @tenure.effect
    def email(case: str, note: str) -> str:
        """Write to the customer."""
        return post(shop_url, "email", note)

    def describe(**options):
        label_async.__name__ = "label"
        tools = [look_up, refund, label if mode == "sync" else label_async, email]
        return AgentSpec(base_url, tools, f"Help the customer. It is {time.ctime()}.", **options)

    async def handler(run):
        return await MODULES[framework].run(describe(mcp_url=mcp_url, stream=mode == "stream"), "Check order 2.")

    def sync_handler(run):
        return MODULES[framework].run_sync(describe(), "Check order 2.")

    agent = tenure.Agent("support", address, disconnect_grace_ms=0)
    agent.job(job)(sync_handler if mode == "sync" else handler)
    agent.run(finish_timeout=15)  # This hands over without a wait.
