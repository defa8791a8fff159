"""Durable loops for the OpenAI Agents SDK. Import `Runner` from here in place of the SDK's.

The adapter enters through the run's configuration, because that is all that reaches the agent behind ``as_tool()``. The
configuration supplies the models. The SDK passes each model the lists of tools and handoffs that it has built for that
turn, and the model replaces their entries with recording copies. The user's agents are neither copied nor changed.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from typing import Any

from tenure._base import errors
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, call_either, run_blocking
from tenure._durable.definitions import Names
from tenure._inspection.identity.plain_values import plain_values
from tenure._models.loops.dependencies import omit_places
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind, Told, kind_of, read_tool_names, read_varies, reraise

try:
    import agents
    from agents.lifecycle import RunHooksBase
    from agents.tool import (
        invoke_function_tool,
        maybe_invoke_function_tool_failure_error_function,
        set_function_tool_failure_error_function,
    )
    from openai.types import responses

    from tenure.frameworks._openai_agents import internals
    from tenure.frameworks._openai_agents.guardrails import Guardrails
    from tenure.frameworks._openai_agents.prompts import list_contents, preview_prompt, read_prompt
    from tenure.frameworks._openai_agents.sessions import RecordedSession

    if not hasattr(agents.function_tool(lambda: None, name_override="probe"), "__wrapped__"):
        raise ImportError("FunctionTool.__wrapped__ is missing, which shows a tool's decorator")
except ImportError as error:
    remedy = "pip install 'openai-agents>=0.22'. If yours is newer, upgrade Tenure"
    raise ImportError(f"{__name__} cannot load ({error}): {remedy}") from error

__all__ = ["Runner"]
__dir__ = __all__.copy


class _InvalidArguments(agents.ModelBehaviorError):
    """The model's arguments were rejected before the tool ran. The SDK has no class for only that."""


FRAMEWORK = Framework(answers=(_InvalidArguments,), contexts=(agents.RunContextWrapper,))
INVALID_ARGUMENTS = re.compile(r"Invalid JSON input for tool |Failed to call tool .*: missing required parameters: ")
MCP_INVALID_PARAMS = -32602
BUILT_BY_SDK = "__agents_bind_function_tool__"  # Only such a tool tells the model its errors.
LOCAL_TOOLS = tuple(
    getattr(agents, name)
    for name in ("ApplyPatchTool", "ComputerTool", "CustomTool", "LocalShellTool")
    if hasattr(agents, name)
)
REQUEST = inspect.signature(agents.Model.get_response)
USAGE = ("input_tokens", "output_tokens", "total_tokens", "input_tokens_details", "output_tokens_details")


class Runner:
    """The SDK's `Runner`. ``key``, a value or a function of the context, identifies the loop.

    With a ``session``, the functions for ``instructions`` and ``prompt`` are called once more, before any hook. A
    session that spans occurrences needs a database that all replicas share. ``as_tool(run_config=...)`` is one effect.

    ``one_write`` names the tools without a decorator, such as those of MCP, that make only one write. Use the names
    that the model sees. See `tenure.effect`. They also apply after a handoff, and behind ``as_tool()``.

    ``varies`` names the inputs that may differ in a replay: parts of the context, such as ``"context.token"``, and the
    variables or fields of tools without a decorator. See `tenure.step`.
    """

    @classmethod
    async def run(
        cls, *args: Any, key: object = None, one_write: Collection[str] = (), varies: Names = (), **kwargs: Any
    ) -> agents.RunResult:
        loop, arguments = _start(agents.Runner.run, args, kwargs, key, read_tool_names(one_write), read_varies(varies))
        with _ending(loop):
            result = await agents.Runner.run(**arguments)
        if loop is not None:
            await loop.finish(IN_LOOP)
        return result

    @classmethod
    def run_sync(
        cls, *args: Any, key: object = None, one_write: Collection[str] = (), varies: Names = (), **kwargs: Any
    ) -> agents.RunResult:
        loop, arguments = _start(
            agents.Runner.run_sync, args, kwargs, key, read_tool_names(one_write), read_varies(varies)
        )
        with _ending(loop):
            result = agents.Runner.run_sync(**arguments)
        if loop is not None:
            run_blocking(loop.finish(IN_THREAD))
        return result

    @classmethod
    def run_streamed(
        cls, *args: Any, key: object = None, one_write: Collection[str] = (), varies: Names = (), **kwargs: Any
    ) -> agents.RunResultStreaming:
        async def stream_events(loop: Loop, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            """Wrap the SDK's method of ``result`` (assigned below), to finish the loop at the end of the stream."""
            with _ending(loop):
                async with aclosing(type(result).stream_events(result, *args, **kwargs)) as events:
                    async for event in events:
                        yield event
            await loop.finish(IN_LOOP)

        loop, arguments = _start(
            agents.Runner.run_streamed, args, kwargs, key, read_tool_names(one_write), read_varies(varies)
        )
        result = agents.Runner.run_streamed(**arguments)
        if loop is not None:
            result.stream_events = functools.partial(stream_events, loop)
        return result


def _start(
    method: Any, args: Any, kwargs: Any, key: object, one_write: frozenset[str], varies: Sequence[str]
) -> tuple[Loop | None, dict[str, Any]]:
    """Return the loop, or None outside a run, and the arguments for the SDK's ``method``."""
    arguments = inspect.signature(method).bind_partial(*args).arguments | kwargs
    agent = arguments["starting_agent"]
    context = arguments.get("context")
    if not isinstance(context, agents.RunContextWrapper):
        context = agents.RunContextWrapper(context)
    key = key(context.context) if callable(key) else key
    loop = _start_loop(agent, _list_messages(arguments), context, context.context, key, varies)
    if loop is None:
        return None, arguments
    if isinstance(arguments["input"], agents.RunState):
        raise errors.UnsupportedType("the pending tool calls of a RunState cannot be recorded. Pass a list of messages")
    if arguments.get("session") is not None:
        preview = functools.partial(preview_prompt, loop, agent, context, arguments["input"])
        arguments["session"] = RecordedSession(loop, arguments["session"], preview)
    # Agents behind ``as_tool()`` get this key. It is computed now, because tools may change the context later.
    inner_key = omit_places(plain_values(context.context), "context", varies) if key is None else key
    config = _Config(loop, agent, arguments.get("run_config") or {}, inner_key, one_write)
    hooks = _reject_unrecorded_tools(config, arguments.get("hooks"))
    return loop, arguments | {"context": context, "run_config": config, "hooks": hooks}


def _start_loop(
    agent: Any, messages: list[Any], context: Any, data: object, key: object, varies: Sequence[str]
) -> Loop | None:
    state = {"context": context.context}
    return Loop.start(
        FRAMEWORK, agent.name, messages, data, key, state=state, counters={"usage": context.usage}, varies=varies
    )


def _list_messages(arguments: dict[str, Any]) -> list[Any]:
    """Return the texts, and the IDs of stored conversations, that identify a loop."""
    items = arguments["input"]
    messages: list[Any] = [items] if isinstance(items, str) else list_contents(items, "user")
    # The user's texts are not enough: two customers may both answer "yes". Add the model's texts and the IDs too.
    for answer in list_contents(items, "assistant"):
        if isinstance(answer, str):
            messages.append(answer)
        else:
            messages.append([part.get("text") for part in answer or ()])
    messages += filter(None, map(arguments.get, ("conversation_id", "previous_response_id")))
    session = arguments.get("session")
    if session is not None and not isinstance(session, agents.OpenAIConversationsSession):
        messages.append(session.session_id)
    return messages


def _reject_unrecorded_tools(config: _Config, given: Any) -> Any:
    """Return the user's hooks, plus a check that stops the loop if the SDK calls a tool that is not recorded.

    The adapter swaps recording copies into the SDK's list of tools, which another version of the SDK could ignore.
    """
    given = RunHooksBase() if given is None else given
    if not isinstance(given, RunHooksBase):
        return given  # The SDK explains the mistake.

    async def on_tool_start(context: Any, agent: Any, tool: Any) -> None:
        if isinstance(tool, agents.FunctionTool) and not any(tool is each for each in config.tools):
            message = f"openai-agents {agents.__version__}, or a library that patches it, would call {tool.name!r}"
            config.loop.fail(errors.UnsupportedType(f"{message} without a record. Upgrade Tenure, or use an older SDK"))
            config.loop.check()  # This raises that error.
        await given.on_tool_start(context, agent, tool)

    hooks = RunHooksBase()
    vars(hooks).update({name: getattr(given, name) for name in dir(hooks) if name.startswith("on_")})
    hooks.on_tool_start = on_tool_start
    return hooks


@contextmanager
def _ending(loop: Loop | None) -> Iterator[None]:
    """Raise the error that has stopped the loop, in place of a result or of the SDK's wrapper around it."""
    try:
        yield
    except BaseException as error:
        # GeneratorExit only means that the caller has stopped reading a stream. The agent's loop continues.
        if loop is None or isinstance(error, GeneratorExit):
            raise
        loop.fail(error)
        if isinstance(error, Exception):  # The loop's error must not replace a cancellation.
            loop.check()
        raise
    if loop is not None:
        loop.check()


class _Config(agents.RunConfig):
    """The configuration of one loop: the user's ``given`` one, with recording models. ``agent`` follows handoffs."""

    def __init__(self, loop: Any, agent: Any, given: Any, key: object, one_write: frozenset[str]) -> None:
        self.given = agents.RunConfig(**given) if isinstance(given, dict) else given
        # Copy the user's settings, but supply the models from here.
        self.__dict__.update(vars(self.given), model_provider=self)
        self.loop = loop
        self.agent = agent
        self.key = key
        self.one_write = one_write
        self.owns_provider = isinstance(given, dict) and "model_provider" not in given
        self.positions: dict[str, int] = {}  # of the last turn's calls, by their IDs, which the SDK keeps unique
        self.tools: list[Any] = []  # of the last turn
        self.guardrails = Guardrails(self.given.input_guardrails or [])
        if any(each.run_in_parallel for each in (*agent.input_guardrails, *self.guardrails)):
            self.input_guardrails = self.guardrails

    @property
    def model(self) -> object:
        """The model that the SDK uses in place of the present agent's."""
        model = self.agent.model if self.given.model is None else self.given.model
        if isinstance(model, agents.Model):
            return _Model(self, model)
        # A model's name must stay a name, from which the SDK derives default settings. `get_model` wraps that model.
        return self.given.model

    def get_model(self, model_name: str | None) -> Any:
        return _Model(self, self.given.model_provider.get_model(model_name))

    async def turn(self, ask: Callable[[], Awaitable[dict[str, Any]]], request: dict[str, Any]) -> Any:
        """Run a model call as the loop's next turn, and return its response."""
        self.loop.note_tools(_find_function(each) for each in request["tools"] if isinstance(each, agents.FunctionTool))
        self.tools = [_record(self, each) for each in request["tools"]]
        prompt = read_prompt(self.loop, self.agent, request["system_instructions"], request["prompt"], request["input"])
        stored = await self.loop.turn(
            IN_LOOP, ask, prompt.text, _count_tokens, built=prompt.built, is_agent_new=prompt.is_agent_new
        )
        self.positions = {each.get("call_id"): at for at, each in enumerate(stored["output"])}
        # The SDK looks up the response's calls in these two lists, so put the recording copies into them.
        request["tools"][:] = self.tools
        request["handoffs"][:] = map(self._follow, request["handoffs"])
        return responses.Response.model_construct(**stored)

    def _follow(self, handoff: Any) -> Any:
        """Return a copy of a handoff that is recorded, and that updates ``agent``."""

        async def invoke(*args: Any) -> Any:
            self.agent = await self._hand_off(handoff, *args)
            return self.agent

        followed = copy.copy(handoff)
        followed.on_invoke_handoff = invoke
        return followed

    async def _hand_off(self, handoff: Any, *args: Any) -> Any:
        """Run a handoff, and return the next agent. The changes of its ``on_handoff`` to the context are stored."""
        target = internals.find_handoff_target(handoff)
        # Only an entry that was made with ``handoff()`` can have an ``on_handoff``. A plain agent has none.
        has_hook = any(internals.find_handoff_target(each) is target for each in self.agent.handoffs)
        chosen = []  # the next agent, once the handoff's function has run in this attempt

        async def invoke() -> bool:
            chosen.append(await handoff.on_invoke_handoff(*args))
            return chosen[0] is target

        if target is not None and has_hook:
            is_target = await self.loop.tool(IN_LOOP, "handoff", handoff.tool_name, {}, Kind.HOOK, invoke, reraise)
            if is_target is True:  # It is a `Told` if an effect in the hook was rejected. `invoke` raises that again.
                return target
        # An agent cannot be stored. To learn of any agent other than ``target``, the handoff's function must run.
        if not chosen:
            await invoke()
        return chosen[0]


@agents.Model.register
class _Model:
    """Records the calls of a model. It is no subclass, so that every other method is the model's own."""

    def __init__(self, config: _Config, model: Any) -> None:
        self._config = config
        self._model = model

    def __getattr__(self, name: str) -> Any:
        # Tracing libraries copy a model, and `copy` asks the new object for attributes before it has any.
        return getattr(object.__getattribute__(self, "_model"), name)

    async def _cleanup_on_run_end(self, owner: object) -> None:
        await self._model._cleanup_on_run_end(owner)
        if self._config.owns_provider:  # The SDK closes its default provider only if it has built the configuration.
            await self._config.given.model_provider.aclose()

    async def get_response(self, *args: Any, **kwargs: Any) -> Any:
        live = []  # the model's own response, unless the turn is replayed

        async def ask() -> dict[str, Any]:
            response = await self._model.get_response(*args, **kwargs)
            live.append(response)
            return _store(response.response_id, response.output, response.usage)

        stored = await self._config.turn(ask, REQUEST.bind(self, *args, **kwargs).arguments)
        usage = agents.Usage(requests=1, **{name: getattr(stored.usage, name) for name in USAGE})
        return live[0] if live else agents.ModelResponse(stored.output, usage, stored.id)

    async def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        """Yield a turn's events, live or replayed. The turn runs in its own task, and passes them through a queue."""
        events = asyncio.Queue[Any]()
        completed = list[Any]()  # the last event of a live stream

        async def ask() -> dict[str, Any]:
            items = []
            async for event in self._model.stream_response(*args, **kwargs):
                if event.type == "response.completed":  # The SDK gets it only after the turn is stored.
                    completed.append(event)
                else:
                    events.put_nowait(event)
                if event.type == "response.output_item.done":
                    items.append(event.item)
            if not completed:
                raise agents.ModelBehaviorError("The model's stream ended without a completed response")
            response = completed[-1].response
            return _store(response.id, response.output or items, response.usage or agents.Usage())

        turn = asyncio.create_task(self._config.turn(ask, REQUEST.bind(self, *args, **kwargs).arguments))
        turn.add_done_callback(lambda _: events.put_nowait(None))  # None ends the loop below.
        try:
            while (event := await events.get()) is not None:
                yield event
        finally:
            turn.cancel()
            await asyncio.gather(turn, return_exceptions=True)

        # A live turn has only withheld its last event. A replayed one has yielded nothing yet.
        stored = turn.result()
        for event in completed or _replay_events(stored):
            yield event


def _store(response_id: str | None, output: list[Any], usage: object) -> dict[str, Any]:
    """Return a response in the format of the Responses API, without the parts that repeat the request."""
    counts = {name: getattr(usage, name) for name in USAGE}
    response = {"id": response_id, "status": "completed", "output": output, "usage": counts}
    return dict(json.loads(json.dumps(response, default=lambda part: part.to_dict(mode="json", warnings=False))))


def _count_tokens(stored: dict[str, Any]) -> int:
    return int(stored["usage"]["total_tokens"])


def _replay_events(response: Any) -> Iterator[Any]:
    """Yield each text in one piece, and then the response."""
    for at, item in enumerate(response.output):
        if item.type != "message":
            continue
        for index, part in enumerate(item.content):
            if part.type == "output_text":
                text = {"output_index": at, "item_id": item.id, "content_index": index, "delta": part.text}
                yield responses.ResponseTextDeltaEvent.model_construct(type="response.output_text.delta", **text)
    yield responses.ResponseCompletedEvent.model_construct(type="response.completed", response=response)


def _record(config: _Config, tool: Any) -> Any:
    """Return a copy of ``tool`` that records its calls."""
    if isinstance(tool, LOCAL_TOOLS) or getattr(tool, "executor", None):
        raise errors.UnsupportedType(f"the calls of a {type(tool).__name__} cannot be recorded. Use a function tool")
    if not isinstance(tool, agents.FunctionTool):
        return tool  # A hosted tool runs within the model call.
    if tool.needs_approval:
        message = f"the tool {tool.name!r} has needs_approval, but an interrupted loop cannot be resumed inside a run"
        raise errors.InvalidArgument(f"{message}. Use @tenure.effect(approval=True) instead")

    agent = internals.find_inner_agent(tool)
    kind = _choose_kind(config, tool, has_inner_agent=agent is not None)

    async def call(context: Any, text: str) -> Any:
        await config.guardrails.wait()
        # The SDK checks again before a call that the tool is enabled, but skips that check for a copy like this one.
        if callable(tool.is_enabled) and not await call_either(lambda: tool.is_enabled(context, context.agent)):
            raise agents.ModelBehaviorError(f"The tool {tool.name} was disabled while the model was answering")
        invoke = functools.partial(_invoke, config, tool, agent, context, text)
        arguments = text
        with suppress(ValueError):  # Invalid JSON stays text.
            arguments = json.loads(text)
        index = config.positions[context.tool_call_id]
        tell = functools.partial(_tell, tool, context)
        result = await config.loop.tool(
            IN_LOOP, index, tool.qualified_name, arguments, kind, invoke, tell, function=_find_function(tool)
        )
        return result.value if isinstance(result, Told) else result

    # `_invoke` applies the tool's timeout inside the recorded call.
    return _copy_as_raising(tool, on_invoke_tool=call, timeout_seconds=None)


def _find_function(tool: Any) -> object:
    return getattr(tool, "__wrapped__", tool.on_invoke_tool)


def _choose_kind(config: _Config, tool: Any, *, has_inner_agent: bool) -> Kind:
    """Return how to record a tool's calls. Reject an effect that the SDK could retry by itself."""
    declared = getattr(tool, "mcp_annotations", None)
    hints = {} if declared is None else declared.model_dump(by_alias=True)
    # An agent behind a tool records its own effects, so the call around it is only a step.
    read_only = has_inner_agent or hints.get("readOnlyHint") is True
    one_write = tool.qualified_name in config.one_write
    kind = kind_of(_find_function(tool), read_only=read_only, one_write=one_write)
    servers = internals.list_mcp_servers(tool, config.agent)
    if kind.is_effect and any(getattr(each, "max_retry_attempts", 0) for each in servers):
        raise errors.InvalidArgument(f"the tool {tool.name!r} could act twice. Remove its server's max_retry_attempts")

    return kind


def _copy_as_raising(tool: Any, **fields: Any) -> Any:
    """Return a copy that raises its errors. The SDK would turn them into text, and thereby hide a doubt."""
    changed = copy.copy(tool)
    vars(changed).update(fields, timeout_behavior="raise_exception")
    return set_function_tool_failure_error_function(changed, None)


async def _invoke(config: _Config, tool: Any, agent: Any, context: Any, text: str) -> Any:
    """Call the user's tool so that it raises its errors. An ``agent`` behind the tool gets a loop of its own."""
    loop = None if agent is None else _start_loop(agent, [], context, None, config.key, config.loop.varies)
    if loop is None:
        context.run_config = config.given
    else:
        context.run_config = _Config(loop, agent, config.given, config.key, config.one_write)
        context.run_config.input_queue = None  # The SDK would build a new configuration to remove the outer queue.
    raising = _copy_as_raising(tool)
    if not hasattr(tool.on_invoke_tool, BUILT_BY_SDK):  # A subclass's method must see the user's object.
        raising.on_invoke_tool = tool.on_invoke_tool
    try:
        with _ending(loop):
            result = await invoke_function_tool(function_tool=raising, context=context, arguments=text)
    except Exception as error:
        if _is_invalid_call(tool, error):
            raise _InvalidArguments(str(error)) from error
        raise
    if loop is not None:
        await loop.finish(IN_LOOP)
    return result


def _is_invalid_call(tool: Any, error: Exception) -> bool:
    """Return whether an MCP server or the SDK has rejected the model's arguments."""
    if internals.is_mcp_tool(tool) and getattr(error, "code", None) == MCP_INVALID_PARAMS:
        return True
    return isinstance(error, agents.AgentsException) and bool(INVALID_ARGUMENTS.match(str(error)))


async def _tell(tool: Any, context: Any, error: Exception) -> Any:
    """Return the text that the SDK would give the model for an error, or raise the error if there is none."""
    told = None
    if isinstance(error, agents.ToolTimeoutError) and error.tool_name == tool.name:
        if tool.timeout_behavior == "error_as_result":
            describe = tool.timeout_error_function or (lambda *_: str(error))
            told = await call_either(lambda: describe(context, error))
    elif hasattr(tool.on_invoke_tool, BUILT_BY_SDK):
        told = await maybe_invoke_function_tool_failure_error_function(function_tool=tool, context=context, error=error)
    if told is None:
        raise error
    return told
