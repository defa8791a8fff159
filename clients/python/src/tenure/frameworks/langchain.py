"""The adapter for LangChain and LangGraph agents: ``create_agent(..., middleware=[TenureMiddleware()])``.

It adds no node and no value to the graph, so streams, results and checkpoints stay as they are.
"""

from __future__ import annotations

import functools
import itertools
import json
import threading
import traceback
from collections.abc import Callable, Collection
from types import SimpleNamespace
from typing import Annotated, Any
from uuid import uuid4

from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver, bind_work, call_either, run_blocking
from tenure._durable.attachment import find_run
from tenure._durable.definitions import Names
from tenure._durable.state import RunState
from tenure._inspection.identity.graph_arguments import list_configured, stabilize
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.shared_data import identify_data
from tenure._models.loops.tools import Kind, Told, read_tool_names, read_varies

try:
    from langchain.agents.middleware import AgentMiddleware, AgentState
    from langchain.agents.middleware.types import ModelRequest, ModelResponse, PrivateStateAttr
    from langchain.tools import ToolException, ToolRuntime
    from langchain_core.messages import BaseMessage, ToolMessage, convert_to_messages
    from langgraph.config import get_config
    from langgraph.errors import GraphInterrupt, ParentCommand
    from langgraph.prebuilt.tool_node import ToolCallRequest
    from langgraph.types import Command

    from tenure.frameworks._langchain.channels import Channels, list_loop_state
    from tenure.frameworks._langchain.events import Answer, Chain, Watch, find_graph, is_delegated, let_stop_pass
    from tenure.frameworks._langchain.messages import list_user_contents, restore, store
    from tenure.frameworks._langchain.prompts import describe_prompt
    from tenure.frameworks._langchain.tools import find_function, find_kind, is_delegation
except ImportError as error:
    raise ImportError(f"{__name__} cannot load ({error}): pip install 'langchain>=1.0.3'") from error

__all__ = ["TenureMiddleware"]

Handler = Callable[[Any], Any]
_starting = threading.Lock()


def _name_field(key: str) -> str:
    """Return the name that ``varies`` has for a key of `_list_data`."""
    return "context" if key == "runtime.context" else key if key.startswith("config.") else f"state.{key}"


FRAMEWORK = Framework((Answer, GraphInterrupt, ParentCommand), (ToolRuntime,), _name_field)


class _State(AgentState):
    # Never set. Its channel shows that a compiled graph has this middleware.
    tenure_marker: Annotated[None, PrivateStateAttr]


class TenureMiddleware(AgentMiddleware):
    """Records each model call of an agent as a step, and each tool call as an effect.

    ``key`` identifies the loop in place of its messages and its context. It is a value, or a function of the
    agent's state and its runtime. Without it, a UUID as the ``thread_id`` counts only with a checkpointer other than
    ``InMemorySaver``.

    A tool with ``metadata={"readOnlyHint": True}`` is a step. Put `tenure.step` on your own handoff tools.

    ``one_write`` names the tools without a decorator, such as those of MCP, that make only one write. Use the names
    that the model sees. See `tenure.effect`.

    ``varies`` names the inputs that may differ in a replay: parts of ``context``, ``config`` or ``state``, such as
    ``"context.token"``, and the variables or fields of tools without a decorator. See `tenure.step`.
    """

    def __init__(self, *, key: object = None, one_write: Collection[str] = (), varies: Names = ()) -> None:
        self._varies = read_varies(varies)
        self._one_write = read_tool_names(one_write)
        self._key = key
        self._is_agent_new = find_run() is not None

    @property
    def state_schema(self) -> type[_State]:
        # `create_agent` reads this property. A read inside a run therefore shows that the agent is being built there,
        # even if this middleware was created earlier.
        self._is_agent_new |= find_run() is not None
        return _State

    def wrap_model_call(self, request: ModelRequest, handler: Handler) -> Any:
        return run_blocking(self._wrap(IN_THREAD, request, handler))

    async def awrap_model_call(self, request: ModelRequest, handler: Handler) -> Any:
        return await self._wrap(IN_LOOP, request, handler)

    wrap_tool_call = wrap_model_call
    awrap_tool_call = awrap_model_call

    async def _wrap(self, driver: Driver, request: Any, handler: Handler) -> Any:
        """Record a model call or a tool call. The first call of a graph starts its loop."""
        if (run := find_run()) is None:
            return await call_either(lambda: handler(request))
        graph = find_graph()
        loop = graph.loop or self._start(run, graph, request)
        # A graph that resumes from a checkpoint can start with parallel tools. They must all use the first one's loop.
        with _starting:
            if graph.loop is None:
                graph.loop = loop
        try:
            if isinstance(request, ModelRequest):
                return await _call_model(graph.loop, graph, driver, request, handler, self._is_agent_new)
            return await _call_tool(graph.loop, graph, driver, request, handler, self._one_write)
        except Exception as error:
            let_stop_pass(error)
            raise

    def _start(self, run: RunState, graph: Chain, request: Any) -> Loop:
        """Create the loop of a graph, identified by its conversation and its data, or by the user's key."""
        state = request.state
        runtime = request.runtime
        config = get_config()
        # In the state, a summary may already have replaced the given messages.
        given = _list_given_messages(graph.inputs)
        texts = list_user_contents([*state["messages"], *given])
        texts += [each.text for each in given if each.type == "ai"]
        # A sub-agent inherits files whose names and times can be new in a replay. Its enclosing call identifies it.
        data = None if is_delegated() else _list_data(run, request, config)
        key = self._key(state, runtime) if callable(self._key) else self._key
        loop = Loop.start(
            FRAMEWORK,
            _find_name(graph, config),
            texts,
            data,
            key,
            state=list_loop_state(runtime, config),
            inputs={} if data is None else _list_inputs(request, config),
            varies=self._varies,
        )
        assert loop is not None
        # The model's messages may be turns of this loop that a checkpointer has restored.
        if any(each.type == "ai" for each in state["messages"]):
            loop.restored = functools.partial(_list_restored_calls, graph, request, [each.content for each in given])
        return loop


def _list_given_messages(inputs: Any) -> Any:
    messages = inputs.get("messages") if isinstance(inputs, dict) else None
    return convert_to_messages(messages if isinstance(messages, list) else [])


def _find_name(graph: Chain, config: Any) -> str:
    """Return the agent's name, or "". Older versions of LangChain have it only on the graph, not in the metadata."""
    own = getattr(graph.agent, "name", "")
    if own == "LangGraph":  # the default of a graph without a name
        own = ""
    return str(config["metadata"].get("lc_agent_name", own) or "")


def _list_data(run: RunState, request: Any, config: Any) -> dict[str, object]:
    """Return the data that identifies a loop: configured values, the state without its messages, and the context."""
    passed = {f"config.{name}": each for name, each in list_configured(config).items()}
    channels = stabilize({**request.state, "messages": None, "structured_response": None})
    return {**passed, **channels, "runtime.context": identify_data(run, request.runtime.context)}


def _list_inputs(request: Any, config: Any) -> dict[str, object]:
    """Return the same data by the names that ``varies`` uses. As objects, the dicts may get a field in a deploy."""
    channels = {name: each for name, each in request.state.items() if name not in ("messages", "structured_response")}
    dicts = {"config": list_configured(config), "state": channels}
    return {"context": request.runtime.context} | {name: SimpleNamespace(**each) for name, each in dicts.items()}


def _list_restored_calls(
    graph: Chain, request: Any, given: list[Any], response: Any
) -> list[tuple[int, str, object]] | None:
    """Implement `Loop.restored`: return the tool calls of a stored turn that the checkpoint may already have finished.

    Return None if the turn must be replayed.
    """
    message = _restore_first_message(response)
    messages = request.state["messages"]
    if not message.tool_calls:  # a final answer
        return None
    is_in_checkpoint = any(each.id == message.id for each in messages)
    if not is_in_checkpoint:
        return None

    # Each attempt appends the handler's ``given`` messages to the checkpoint again. Hide those copies from the model.
    later = itertools.dropwhile(lambda each: each.id != message.id, messages)
    graph.repeated |= {each.id for each in later if each.type == "human" and each.content in given}

    # A graph that resumes at its tools may have finished any call. Any other graph has finished those with a reply.
    answered = {each.tool_call_id for each in messages if each.type == "tool"}
    resumes_at_tools = isinstance(request, ToolCallRequest)
    calls = enumerate(message.tool_calls)
    return [(index, each["name"], each["args"]) for index, each in calls if resumes_at_tools or each["id"] in answered]


async def _call_model(
    loop: Loop, graph: Chain, driver: Driver, request: ModelRequest, handler: Handler, is_agent_new: bool
) -> Any:
    """Run a model call as the loop's next turn, and finish the loop if the response is the final answer."""

    async def ask() -> list[Any]:
        kept = [each for each in request.messages if each.id not in graph.repeated]
        response = await Watch(loop).call(handler, request.override(messages=kept))
        loop.check()
        return [store(response.result), response.structured_response]

    loop.note_tools(find_function(each, driver) for each in request.tools)
    messages = request.state["messages"]
    await _record_raised_calls(loop, graph, driver, messages)
    await loop.enter(driver, await describe_prompt(loop, driver, request, graph.agent, is_agent_new=is_agent_new))
    stored, structured = await loop.turn(driver, bind_work(driver, ask), tokens=_count_tokens)

    # Give a message a new ID if the conversation already has its ID. LangGraph would overwrite the older message.
    known = {each.id for each in messages}
    result = [each.model_copy(update={"id": str(uuid4())}) if each.id in known else each for each in restore(stored)]
    is_final_answer = structured is not None or not any(getattr(each, "tool_calls", None) for each in result)
    if is_final_answer:
        await loop.finish(driver)  # `on_chain_end` would do this too, but would block the event loop.
    return ModelResponse(result, structured)


async def _record_raised_calls(loop: Loop, graph: Chain, driver: Driver, messages: list[BaseMessage]) -> None:
    """Store the texts into which an outer middleware has turned the tools' errors, so that a replay gives the same."""
    while graph.raised:
        index, call = graph.raised.popitem()
        replies = [each for each in messages if each.type == "tool" and each.tool_call_id == call["id"]]
        reply = store(replies[-1]) if replies else "The tool has failed."
        # Record the call again, as a step that only returns this reply. That step cannot raise, so ``tell`` is unused.
        return_reply = functools.partial(Told, reply)
        await loop.tool(driver, index, call["name"], call["args"], Kind.STEP, return_reply, tell=repr)


def _restore_first_message(response: list[Any]) -> Any:
    stored_messages = response[0]
    return restore(stored_messages)[0]


def _count_tokens(response: list[Any]) -> int:
    return int(_restore_first_message(response).usage_metadata["total_tokens"])


async def _call_tool(
    loop: Loop, graph: Chain, driver: Driver, request: ToolCallRequest, handler: Handler, one_write: frozenset[str]
) -> Any:
    """Run a tool call through the loop, together with its writes to the graph's channels."""
    call = request.tool_call
    messages = request.state["messages"]
    kind = find_kind(request.tool, call["args"], driver, one_write=call["name"] in one_write)
    function = find_function(request.tool, driver)
    watch = Watch(loop, call["id"], kind, is_delegation=is_delegation(request.tool))
    index = _find_index(call, messages)
    channels = Channels(request)
    error_replies = []  # the reply into which an error handler or an inner middleware has turned the tool's error

    async def invoke() -> Any:
        """Return the tool's result in storable form. Raise its real error, even if LangChain has made a reply of it."""
        try:
            result = await watch.call(handler, request.override(tool=watch.copy(request.tool)))
        except ToolException:
            if watch.error is None:  # Otherwise ``watch.error`` has the real error, which is raised below.
                raise
        else:
            if watch.error is None:
                return _store_reply(call, result, messages)
            error_replies.append(store(result, messages))

        # The tool has failed. With invalid arguments it has never run, so the model can safely get the reply.
        if error_replies and _is_invalid_call(watch.error):
            return Told(error_replies[0])
        raise watch.error

    def tell(error: Exception) -> Any:
        if not error_replies:
            raise error
        return error_replies[0]

    graph.raised[index] = call  # It stays there only if the block below raises.
    with channels.recording():
        work = bind_work(driver, invoke)
        value = await loop.tool(
            driver, index, call["name"], call["args"], kind, work, tell, state=channels.state, function=function
        )
    graph.raised.pop(index, None)
    return _restore_reply(call, value, messages)


def _store_reply(call: Any, result: Any, messages: list[BaseMessage]) -> Any:
    """Convert a tool's result to data. Keep only its text if `_restore_reply` needs no more."""
    is_plain_text = isinstance(result, ToolMessage) and result == _reply(call, result.text)
    return result.content if is_plain_text else store(result, messages)


def _restore_reply(call: Any, value: Any, messages: list[BaseMessage]) -> Any:
    """Convert a tool's stored result to the messages or commands that LangChain expects."""
    result = restore(value.value if isinstance(value, Told) else value, messages)
    first = result[0] if isinstance(result, list) and result else result
    if isinstance(first, ToolMessage | Command):
        return result
    # Any other value, such as a plain text or a result that an operator has supplied, becomes the text of a reply.
    text = result if isinstance(result, str) else json.dumps(result, ensure_ascii=False)
    return _reply(call, text, "error" if isinstance(value, Told) else "success")


def _is_invalid_call(error: BaseException) -> bool:
    """Return whether LangChain has rejected the model's arguments before the tool ran.

    The tool's own code can raise the same validation error, so only the traceback tells the two apart.
    """
    functions = {frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)}
    has_tool_run = "_run" in functions or "_arun" in functions
    return "_parse_input" in functions and not has_tool_run


def _find_index(call: Any, messages: list[BaseMessage]) -> int | str:
    """Return the position of a tool call in the model's last response, or its ID if that response lacks it."""
    calls: list[Any] = next((each.tool_calls for each in reversed(messages) if each.type == "ai"), [])
    with_same_id = [index for index, each in enumerate(calls) if each["id"] == call["id"]]
    if not with_same_id:
        return str(call["id"])
    # A model may repeat an ID, and an outer middleware may copy or edit the call. Take the closest match.
    for index in with_same_id:
        if calls[index] is call:
            return index
    for index in with_same_id:
        if calls[index] == call:
            return index
    return with_same_id[0]


def _reply(call: Any, text: str, status: str = "success") -> ToolMessage:
    return ToolMessage(str(text), tool_call_id=call["id"], name=call["name"], status=status)
