"""A callback handler that sees what a middleware cannot: where a graph ends, and the errors that become text.

The model must not see an error that stops the loop (loops/loop.py).
"""

from __future__ import annotations

import inspect
import itertools
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tools import BaseTool, ToolException
from langchain_core.tracers.context import register_configure_hook
from langgraph.config import get_config
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand
from langgraph.pregel import Pregel

from tenure._base import errors
from tenure._base.raised import first_error
from tenure._base.runtime.drivers import IN_THREAD, call_either, run_blocking
from tenure._durable.attachment import find_run
from tenure._durable.calls import current_call
from tenure._inspection.library_errors.error_outcomes import IN_DOUBT, outcome_of
from tenure._jobs.library_errors.rejections import add_base
from tenure._models.loops.loop import Loop
from tenure._models.loops.tools import Kind, find_stop, may_repeat

# The error handlers of a tool, and the texts that LangChain uses if they are True.
HANDLERS = {"handle_tool_error": "Tool execution error", "handle_validation_error": "Tool input validation error"}
# A graph calls its callbacks through fewer frames than this.
FRAMES_MAX = 10

_watch: ContextVar[Watch | None] = ContextVar("tenure_langchain_watch", default=None)
_chains: dict[UUID | None, Chain] = {}


@dataclass
class Chain:
    """One invocation of a graph or a node. The first call of an agent gives its graph a loop."""

    parent: UUID | None
    inputs: Any
    agent: Any  # the compiled graph, if it is known
    loop: Loop | None = None
    is_interrupted: bool = False
    # The IDs of the messages that a later attempt has added to a checkpoint again. The model would act on them twice.
    repeated: set[str | None] = field(default_factory=set)
    # The tool calls of the last turn that have raised, by their index.
    raised: dict[int | str, Any] = field(default_factory=dict)


def find_graph() -> Chain:
    """Return the graph of the present node."""
    node = _chains[get_config()["callbacks"].parent_run_id]
    return _chains[node.parent]


def is_delegated() -> bool:
    """Return whether the present agent is a sub-agent of deepagents, directly inside the step that has started it."""
    watch = _watch.get()
    call = current_call.get()
    return watch is not None and watch.is_delegation and call is not None and call.is_tool


def _find_starting_graph() -> Any:
    """Return the compiled graph that is starting, or None.

    A callback gets only the graph's name, so search the stack for the graph's ``stream`` or ``astream`` method.
    """
    frames = (frame for frame, _ in itertools.islice(traceback.walk_stack(inspect.currentframe()), FRAMES_MAX))
    owners = (each.f_locals.get("self") for each in frames if each.f_code.co_name.endswith("stream"))
    return next((each for each in owners if isinstance(each, Pregel)), None)


def let_stop_pass(error: BaseException) -> None:
    """If an error stops the loop, make it a GraphBubbleUp too. LangChain neither retries nor handles that class."""
    if isinstance(find_stop(error), Exception):
        add_base(error, GraphBubbleUp)


def _unwrap(error: BaseException) -> BaseException:
    """Return the stop, the timeout or the failure of MCP that a ToolException wraps, or else ``error``."""
    is_wrapper = isinstance(error, ToolException)
    cause = first_error(error.__cause__, error.__context__)
    if not is_wrapper or cause is None:
        return error
    is_mcp_failure = type(error).__module__.startswith("langchain.mcp") and error.__cause__ is not None
    is_in_doubt = outcome_of(cause, retries_known=True, trusts_503=True) == IN_DOUBT
    if is_mcp_failure or find_stop(cause) is not None or is_in_doubt:
        return cause
    return error


class _Answers(type):
    def __instancecheck__(cls, error: object) -> bool:
        return isinstance(error, ToolException) and _unwrap(error) is error


class Answer(Exception, metaclass=_Answers):
    """Matches a ToolException that is the tool's own answer. LangChain's tools wrap failures in that class too."""


@dataclass
class Watch:
    """One model call or tool call, with the middleware after Tenure's."""

    loop: Loop
    call_id: str | None = None
    kind: Kind = Kind.STEP
    is_delegation: bool = False
    has_started: bool = False
    node: UUID | None = None  # the parent of the tool's events
    error: BaseException | None = None

    async def call(self, handler: Callable[[Any], Any], request: Any) -> Any:
        token = _watch.set(self)
        try:
            return await call_either(lambda: handler(request))
        finally:
            _watch.reset(token)

    def owns(self, event: dict[str, Any]) -> bool:
        """Return whether an event is about this tool, and not about another tool that this one calls."""
        if "tool_call_id" in event:
            return bool(event["tool_call_id"] == self.call_id)
        # Older versions give no call ID. The first event is this tool's, and so are later ones with the same parent.
        return not self.has_started or event.get("parent_run_id") == self.node

    def start_tool(self, node: UUID | None) -> None:
        """Note that the tool starts. Raise if an inner middleware repeats an effect that may already have acted."""
        if self.error is not None and find_stop(self.error) is not None:  # Older versions retry after any error.
            raise self.error
        if self.kind.is_effect and self.has_started:
            if self.error is None:
                message = "a middleware has called a finished tool again. Put TenureMiddleware last in the list"
                raise errors.InvalidArgument(message)
            if not may_repeat(self.error, self.kind):
                raise self.error
        self.has_started = True
        self.error = None
        self.node = node

    def copy(self, tool: BaseTool | None) -> BaseTool | None:
        """Return a copy of the tool whose error handlers also set ``self.error``, or the tool itself if it has none.

        LangChain calls no callback for an error that such a handler has turned into text.
        """
        settings = {name: getattr(tool, name, None) for name in HANDLERS}
        handlers = {name: self._make_error_handler(name, setting) for name, setting in settings.items() if setting}
        return tool.model_copy(update=handlers) if tool and handlers else tool

    def _make_error_handler(self, name: str, setting: Any) -> Callable[[Exception], Any]:
        """Return a handler that notes the error, and then replies as ``setting`` would: True, a text or a function."""

        def handle(error: Exception) -> Any:
            self.error = _unwrap(error)
            if setting is not True:
                return setting(error) if callable(setting) else setting
            # True selects LangChain's default reply.
            if isinstance(error, ToolException) and error.args:
                return error.args[0]
            return HANDLERS[name]

        return handle


class _Observer(BaseCallbackHandler):
    """Gets the events of all LangChain code in the process, and ignores those from outside a run."""

    run_inline = True
    raise_error = True
    ignore_chat_model = True

    def on_chain_start(self, _: Any, inputs: Any, *, run_id: UUID, parent_run_id: UUID | None, **__: Any) -> None:
        if find_run() is not None:
            _chains[run_id] = Chain(parent_run_id, inputs, _find_starting_graph())

    def on_chain_end(self, _: Any, *, run_id: UUID, **__: Any) -> None:
        """Finish the graph's loop unless it was interrupted. Raise the error that has stopped it, if any."""
        chain = _chains.pop(run_id, None)
        if chain and chain.loop:
            chain.loop.check()
            if not chain.is_interrupted:
                run_blocking(chain.loop.finish(IN_THREAD))

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        """Pass the error of a graph, or the interrupt of one of its nodes, to the graph's loop."""
        chain = _chains.pop(run_id, None)
        if chain is None:
            return
        if chain.loop is None and isinstance(error, GraphInterrupt):
            # Only the node reports an interrupt. Its graph, which has the loop, will end without an error.
            chain = _chains.get(chain.parent)
        if chain is None or chain.loop is None:
            return
        if isinstance(error, ParentCommand):  # A handoff is a normal end.
            run_blocking(chain.loop.finish(IN_THREAD))
        else:
            chain.is_interrupted = True
            chain.loop.fail(error)

    def on_llm_error(self, error: BaseException, **_: Any) -> None:
        """Stop the loop if Tenure has rejected a turn's request."""
        watch = _watch.get()
        if watch is None:
            return
        is_model_turn = watch.call_id is None  # Otherwise a tool has made the request.
        if is_model_turn and find_stop(error) is not None:
            let_stop_pass(error)
            watch.loop.fail(error)

    def on_tool_start(self, *_: Any, **event: Any) -> None:
        watch = _watch.get()
        if watch and watch.owns(event):
            watch.start_tool(event.get("parent_run_id"))

    def on_tool_error(self, error: BaseException, **event: Any) -> None:
        watch = _watch.get()
        if watch and watch.owns(event):
            let_stop_pass(error)
            watch.error = _unwrap(error)


register_configure_hook(ContextVar("tenure_langchain_observer", default=_Observer()), True)  # noqa: B039
