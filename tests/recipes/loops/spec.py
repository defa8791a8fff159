"""An agent, described without a framework.

Each module ``with_FRAMEWORK.py`` turns this description into its framework's agent, with Tenure's adapter. It has:

* ``ANSWER``: the exception with which a tool answers the model, such as ModelRetry. None if the framework has none.
* ``DATA``: the name that ``varies=`` has for the dependencies or the context.
* ``async def run(spec, message, data=None)``: runs the agent, and returns its final text. ``data`` is what
  the framework passes to tools as its dependencies or its context.
* ``def run_sync(spec, message, data=None)``: the same for a handler in a thread. It gets no MCP server.
* ``def sub_agent(spec)``: returns an async function that has captured the agent, and answers one message.
"""

import dataclasses
import importlib
from collections.abc import Callable, Sequence
from pathlib import Path

FRAMEWORKS = sorted(each.stem.removeprefix("with_") for each in Path(__file__).parent.glob("with_*.py"))


@dataclasses.dataclass
class AgentSpec:
    # An OpenAI-compatible server for chat completions with the model "gpt-5". The SDK must not retry.
    base_url: str
    # Plain or async functions with annotations and a docstring.
    tools: Sequence[Callable] = ()
    instructions: str = "Help the customer."
    # A streamable HTTP server, whose tools the agent gets too.
    mcp_url: str | None = None
    stream: bool = False
    # If true, the SDK uses a client of `tenure.metering`, and each request allows 100 tokens of output.
    metered: bool = False
    key: object = None
    one_write: Sequence[str] = ()
    varies: str | Sequence[str] = ()
    # A message of the assistant before the user's. Only `run` without a stream supports it.
    question: str = ""
    name: str = "support"


def load(framework):
    return importlib.import_module(f"tests.recipes.loops.with_{framework}")
