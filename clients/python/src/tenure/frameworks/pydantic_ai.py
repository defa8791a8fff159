"""Makes an agent of pydantic-ai durable: ``Agent(..., capabilities=[TenureDurability()])``.

The base class of `pydantic_ai.durable_exec` records the durable operations of other capabilities. Its wrappers for
models and tools are made for workers in other processes: they buffer streams and need everything registered under an
ID. `_Recorder` takes their place.

``ANSWERS`` has the exceptions with which a tool replies to the model. A tool's *notes* list what it has emitted or
enqueued, so that a replay can do the same.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import ExitStack, asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, fields, replace
from types import MethodType, SimpleNamespace
from typing import Any

from tenure._base import errors
from tenure._base.runtime.django_connections import manage_anyio_thread
from tenure._base.runtime.drivers import IN_LOOP
from tenure._durable.attachment import find_run
from tenure._durable.definitions import Names
from tenure._inspection.identity.plain_values import plain_values
from tenure._jobs.call_log import current_entry
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.prompts import Prompt
from tenure._models.loops.tools import Kind, Told, find_stop, kind_of, read_tool_names, read_varies, reraise

try:
    import pydantic_ai as ai
    from pydantic import TypeAdapter, ValidationError
    from pydantic_ai import capabilities, models
    from pydantic_ai.agent import WrapperAgent
    from pydantic_ai.durable_exec import (
        JSON_CODEC,
        BaseDurabilityCapability,
        DurabilityEngineSpec,
        JournalCallableOperationBackend,
        RoleBasedOperationConfig,
        durable_unit_scope,
    )
    from pydantic_ai.models.fallback import FallbackModel
    from pydantic_ai.models.wrapper import WrapperModel

    from tenure.frameworks._pydantic_ai.prompts import list_contents, read_prompt
    from tenure.frameworks._pydantic_ai.state import find_capability_state

    # pydantic-ai would ignore a hook that it does not know, and leave the calls unrecorded.
    for _hook in ("get_wrapper_model", "get_wrapper_toolset", "prepare_model_request", "wrap_run"):
        if not hasattr(capabilities.AbstractCapability, _hook):
            raise ImportError(f"AbstractCapability.{_hook} is missing")
except ImportError as error:
    remedy = "pip install 'pydantic-ai-slim>=2.64'. If yours is newer, upgrade Tenure"
    raise ImportError(f"{__name__} cannot load ({error}): {remedy}") from error

__all__ = ["TenureDurability"]
__dir__ = __all__.copy

# The exceptions with which a tool answers, and the attributes from which a replay builds them again.
ANSWERS = {
    ai.ModelRetry: ("message",),
    ai.ToolFailed: ("message",),
    ai.ApprovalRequired: ("metadata",),
    ai.CallDeferred: ("metadata", "kind"),
}
# The codes of JSON-RPC with which an MCP server rejects a call before it runs the tool.
INVALID_CALL = (-32600, -32601, -32602)
# The key under which a result is stored with the calls of ``emit`` and ``enqueue`` that its tool has made.
NOTES = "$notes"
RECORDER_ID = "tenure"
RESPONSE = TypeAdapter(ai.ModelResponse)

# Closes once pydantic-ai has added the present tool call to its usage.
_until_counted: ContextVar[ExitStack | None] = ContextVar("tenure_until_counted", default=None)


class TenureDurability(BaseDurabilityCapability):
    """Records each model call as a step and each tool call as an effect. Outside a run, it does nothing.

    ``key`` identifies a run of the agent in place of its messages and ``deps``. It is plain data, or a function
    of the `RunContext` that returns such data.

    Only the texts given to ``Agent(...)`` and its capabilities are a constant prompt; other instructions identify the
    loop. A tool with ``ToolAnnotations(read_only=True)`` is a step. ``ctx.emit`` and ``ctx.enqueue`` are replayed,
    except in decorated tools.

    ``one_write`` names the tools without a decorator, such as those of MCP, that make only one write. Use the names
    that the model sees. See `tenure.effect`.

    ``varies`` names the inputs that may differ in a replay: parts of ``deps``, such as ``"deps.token"``, and the
    variables or fields of tools without a decorator. See `tenure.step`.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="Tenure", durable_unit_noun="step", durable_container_noun="run", codec=JSON_CODEC
    )

    def __init__(self, *, key: object = None, one_write: Collection[str] = (), varies: Names = ()) -> None:
        super().__init__()
        self._varies = read_varies(varies)
        self._one_write = read_tool_names(one_write)
        self._key = key
        self._is_active = False

    @property
    def in_durable_context(self) -> bool:
        # Normally only the copy from `for_run` is active. While the agent's own instance is inactive, pydantic-ai gives
        # each event loop its own HTTP connections.
        return self._is_active and find_run() is not None

    def get_durable_operation_backend(self) -> _Operations:
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return _Operations(agent_name=self.name, config=config)

    def for_agent(self, agent: ai.Agent) -> capabilities.AbstractCapability:
        bound = super().for_agent(_Unregistered(agent))
        if isinstance(bound, capabilities.CombinedCapability):
            # The agent has a workspace. pydantic-ai uses that before it calls `for_run`, so activate the adapter now.
            adapter = bound.capabilities[-1]
            adapter._is_active = True
        return capabilities.CombinedCapability(
            [_Recorder(agent.name or "agent", self._key, self._one_write, self._varies), bound]
        )

    async def for_run(self, ctx: ai.RunContext) -> TenureDurability:
        mine = copy.copy(self)
        mine._is_active = True
        return mine

    wrap_model_request = capabilities.AbstractCapability.wrap_model_request
    before_model_request = capabilities.AbstractCapability.before_model_request
    prepare_model_request = capabilities.AbstractCapability.prepare_model_request


class _Unregistered(WrapperAgent):
    """Spares an agent the base class's demands for a name, a default model and toolsets with IDs."""

    name = property(lambda self: self.wrapped.name or "agent")
    model = property(lambda self: self.wrapped.model or "chosen for each run")
    toolsets = ()


class _Operations(JournalCallableOperationBackend):
    """Passes the durable operations of other capabilities to the `_Recorder` of their run."""

    def bind(self, operation: Any) -> Any:
        """Bind an operation so that `execute` gets its parameters. The cache key is the only way to pass them."""
        params_as_key = SimpleNamespace(project=lambda params: (params,))
        return super().bind(replace(operation, cache_identity=params_as_key))

    async def execute(self, *, name: str, body: Callable[[], Awaitable[Any]], cache_key: Any, **_: Any) -> Any:
        params = cache_key[0]  # `bind` has put them there.
        ctx = params.run_context
        arguments = plain_values(params.call if hasattr(params, "call") else params.arguments)
        recorder = ctx.capabilities.get(RECORDER_ID)
        if not recorder:
            return await body()
        name_without_prefixes = name.rpartition("__")[2]
        return await recorder.operate(ctx, name_without_prefixes, arguments, body)


def _describe_framework() -> Framework:
    # An MCP tool's error reply is an answer too. With ``tool_error_behavior="error"``, it is raised as a ToolError.
    mcp = sys.modules.get("fastmcp.exceptions")
    answers = (*ANSWERS, mcp.ToolError) if mcp else tuple(ANSWERS)
    return Framework(answers=answers, contexts=(ai.RunContext,))


class _Recorder(capabilities.AbstractCapability):
    """One run of an agent. It is outermost, so it also sees the models and tools that other capabilities add."""

    id = RECORDER_ID

    def __init__(self, agent: str, key: object, one_write: frozenset[str], varies: tuple[str, ...]) -> None:
        self._agent = agent
        self._varies = varies
        self._one_write = one_write
        self._key = key
        self._operations = Counter[str]()
        self._loop: Loop | None = None
        self._setup: Loop | None = None  # has the operations before the first turn
        self._is_bound_in_run = find_run() is not None
        self._read_prompt: Callable[[Any], Prompt] = lambda _: Prompt()

    def get_ordering(self) -> capabilities.CapabilityOrdering:
        return capabilities.CapabilityOrdering(position="outermost", wrapped_by=[capabilities.Instrumentation])

    async def for_run(self, ctx: ai.RunContext) -> _Recorder:
        """Return a new recorder with the loops for one run of the agent. Outside a Tenure run, record nothing."""
        if find_run() is None:
            return self
        framework = _describe_framework()
        texts = [*list_contents(ctx.messages, ai.UserPromptPart | ai.TextPart), ctx.prompt]
        texts.append(getattr(ctx, "user_id", None))
        key = self._key(ctx) if callable(self._key) else self._key

        mine = _Recorder(self._agent, self._key, self._one_write, self._varies)
        start = functools.partial(
            Loop.start, framework, state={"deps": ctx.deps}, counters={"usage": ctx.usage}, varies=self._varies
        )
        mine._loop = start(self._agent, filter(None, texts), ctx.deps, key)
        # A second loop records the operations that come before the first model call. See `operate`.
        mine._setup = start(f"{self._agent} (setup)", filter(None, texts), ctx.deps, key)
        assert mine._loop is not None
        mine._read_prompt = functools.partial(read_prompt, ctx.agent, self._is_agent_new(ctx.agent, mine._loop))
        return mine

    def _is_agent_new(self, agent: ai.Agent, loop: Loop) -> bool:
        """Return whether the agent may have been built inside a run."""
        agents_capabilities: list[object] = []
        agent.root_capability.apply(agents_capabilities.append)
        was_built_with_adapter = any(each is self for each in agents_capabilities)
        if was_built_with_adapter:
            return self._is_bound_in_run
        # The adapter was added for this one call, so the time of its binding says nothing about the agent.
        return not loop.predates(agent)

    async def wrap_run(self, ctx: ai.RunContext, *, handler: Callable[[], Awaitable[Any]]) -> Any:
        if self._loop is None or self._setup is None:
            return await handler()
        with self._loop.watching(), self._setup.watching():
            result = await handler()
        await self._loop.finish(IN_LOOP)
        return result

    async def wrap_tool_execute(self, ctx: ai.RunContext, *, args: Any, handler: Callable[[Any], Any], **_: Any) -> Any:
        """Give `_Tools.call_tool` an ExitStack that closes only after pydantic-ai has added the call to its usage."""
        with ExitStack() as stack:
            token = _until_counted.set(stack)
            stack.callback(_until_counted.reset, token)
            return await handler(args)

    def get_wrapper_model(self, model: models.Model) -> models.Model | None:
        return None if self._loop is None else _Model(model, self._loop, self._read_prompt)

    def get_wrapper_toolset(self, toolset: ai.AbstractToolset) -> ai.AbstractToolset | None:
        return None if self._loop is None else _Tools(toolset, self._loop, self._one_write)

    async def operate(self, ctx: ai.RunContext, name: str, arguments: object, body: Callable[[], Any]) -> Any:
        """Record a capability's operation as a step."""
        # The main loop is identified by its system prompt, which is unknown before the first model call. Operations
        # before that call therefore go to a separate loop.
        has_turn = any(isinstance(each, ai.ModelResponse) and each.run_id == ctx.run_id for each in ctx.messages)
        loop = self._loop if has_turn else self._setup
        if loop is None:
            return await body()
        position, _ = _find_call(ctx)
        which = f"{name} {ctx.run_step} {position} {arguments}"
        self._operations[which] += 1  # Identical operations are numbered.
        result = await loop.tool(IN_LOOP, f"{which} {self._operations[which]}", name, {}, Kind.STEP, body, reraise)
        if isinstance(result, Told):
            raise ai.ToolFailed(result.value)
        return result


# ---- model calls -----------------------------------------------------------------------------------------------------


class _Watched(WrapperModel):
    """A model that makes no request once the loop has stopped, so that a fallback cannot evade a budget."""

    def __init__(self, wrapped: models.Model, loop: Loop) -> None:
        super().__init__(wrapped)
        self._loop = loop

    async def request(self, *args: Any, **kwargs: Any) -> ai.ModelResponse:
        with self._loop.watching():
            return await self._watch_inside(self.wrapped).request(*args, **kwargs)

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncIterator[models.StreamedResponse]:
        with self._loop.watching():
            async with self._watch_inside(self.wrapped).request_stream(*args, **kwargs) as stream:
                yield stream

    def _watch_inside(self, model: models.Model) -> models.Model:
        """Return the model, or a copy in which each alternative of a fallback model is watched too."""
        if isinstance(model, FallbackModel):
            model = copy.copy(model)
            model.models = [_Watched(each, self._loop) for each in model.models]
        elif isinstance(model, WrapperModel):
            inner = self._watch_inside(model.wrapped)
            if inner is not model.wrapped:
                model = copy.copy(model)
                model.wrapped = inner
        return model


class _Model(_Watched):
    """Records each request as a turn. So is each poll of a background response, which lets another replica poll on."""

    def __init__(self, wrapped: models.Model, loop: Loop, read: Callable[[Any], Prompt]) -> None:
        super().__init__(wrapped, loop)
        self._read_prompt = read
        self._is_replaying = False

    def continuation_delay(self, response: ai.ModelResponse) -> Any:
        """Return the pause before the next poll of a background response. A replay needs none."""
        delay = super().continuation_delay(response)
        return 0.0 if delay and self._is_replaying else delay

    async def request(self, messages: Any, model_settings: Any, model_request_parameters: Any) -> ai.ModelResponse:
        async def ask() -> Any:
            response = await super(_Model, self).request(messages, model_settings, model_request_parameters)
            return RESPONSE.dump_python(response, mode="json")

        return RESPONSE.validate_python(await self._turn(messages, ask))

    @asynccontextmanager
    async def request_stream(
        self, messages: Any, model_settings: Any, model_request_parameters: Any, run_context: Any = None
    ) -> AsyncIterator[models.StreamedResponse]:
        """Yield the live stream or a replay. The turn waits in a task of its own while the caller reads the stream."""
        asked = asyncio.Future[Any]()  # gets the turn's entry in the call log, once the turn needs a live response
        answer = asyncio.Future[Any]()  # passes that response back to the turn, which stores it

        async def ask() -> Any:
            asked.set_result(current_entry.get())
            return await answer

        turn = asyncio.create_task(self._turn(messages, ask))
        try:
            await asyncio.wait([turn, asked], return_when=asyncio.FIRST_COMPLETED)
            is_replayed = turn.done()
            if is_replayed:
                yield self._replay_stream(turn.result(), model_settings, model_request_parameters)
                return

            stream = super().request_stream(messages, model_settings, model_request_parameters, run_context)
            try:
                with asked.result().entered():  # The request belongs to the turn, which waits in another task.
                    async with stream as live:
                        yield live
            except Exception as error:
                answer.set_exception(error)
                await turn
                raise
            response = live.get()
            # If the caller has stopped reading early, nothing is stored, and a replay asks again. A response with tool
            # calls is stored even then, because those tools may run.
            if response.state != "incomplete" or response.tool_calls:
                mode = live.model_request_parameters.output_mode
                answer.set_result(RESPONSE.dump_python(response, mode="json") | {"output_mode": mode})
                await turn
        finally:
            turn.cancel()

    def _replay_stream(
        self, stored: Any, model_settings: Any, model_request_parameters: Any
    ) -> models.StreamedResponse:
        parameters = model_request_parameters.with_default_output_mode(stored.get("output_mode", "auto"))
        _, parameters = self.prepare_request(model_settings, parameters)
        whole = RESPONSE.validate_python(stored)
        return models.CompletedStreamedResponse(whole, model_request_parameters=parameters, replay_events=True)

    async def _turn(self, messages: list[ai.ModelMessage], ask: Callable[[], Awaitable[Any]]) -> Any:
        """Run a request as the loop's next turn. A failed poll discards its background response."""
        is_poll = self._is_pending(messages[-1])

        async def ask_or_discard() -> Any:
            self._is_replaying = False
            try:
                stored = await ask()
                if is_poll and stored["finish_reason"] == "error":
                    raise ai.ModelAPIError(self.model_name, "The background response has failed or was cancelled")
            except Exception as error:
                # pydantic-ai cancels a background response after any failed poll, even if the error is temporary.
                if is_poll and find_stop(error) is None:
                    await self._loop.discard_pending(IN_LOOP)
                raise
            return stored

        def is_pending(stored: Any) -> bool:
            return stored.get("state") == "suspended" and self._is_pending(RESPONSE.validate_python(stored))

        self._is_replaying = True  # until the loop calls `ask_or_discard`
        text, built, is_new = self._read_prompt(messages)
        return await self._loop.turn(
            IN_LOOP, ask_or_discard, text, _count_tokens, built=built, is_agent_new=is_new, is_pending=is_pending
        )

    def _is_pending(self, message: ai.ModelMessage) -> bool:
        """Return whether a message is a background response that must be polled."""
        if not isinstance(message, ai.ModelResponse) or message.state != "suspended":
            return False
        # A turn that the model has paused, as with Anthropic's pause_turn, is suspended too, but has no poll interval.
        poll_interval_s = self.continuation_delay(message)
        return poll_interval_s is not None


def _count_tokens(response: Any) -> int:
    return int(response["usage"]["input_tokens"] + response["usage"]["output_tokens"])


# ---- tool calls ------------------------------------------------------------------------------------------------------


@dataclass(repr=False, kw_only=True)
class _NotingContext(ai.RunContext):
    """Notes what a tool emits and enqueues, so that a replay can do the same."""

    notes: list[Any]

    async def emit(self, event: Any, /) -> Any:
        await super().emit(event)
        self.notes.append(event)
        return event

    def enqueue(self, *content: Any, **options: Any) -> Any:
        enqueue_id = super().enqueue(*content, **options)
        self.notes.append([content, options])
        return enqueue_id


def _attach_notes(noting: _NotingContext, value: Any) -> Any:
    return {NOTES: noting.notes, "value": value} if noting.notes else value


class _Unanswered(Exception):
    """A timeout or a transport error that pydantic-ai has presented as the tool's own `ModelRetry`."""


@dataclass
class _Tools(ai.WrapperToolset):
    loop: Loop
    one_write: frozenset[str]

    async def get_tools(self, ctx: ai.RunContext) -> dict[str, ai.ToolsetTool]:
        tools: dict[str, ai.ToolsetTool] = await super().get_tools(ctx)
        self.loop.note_tools(map(_find_function, tools.values()))
        return tools

    async def call_tool(self, name: str, tool_args: dict[str, Any], ctx: ai.RunContext, tool: ai.ToolsetTool) -> Any:
        """Run a tool call through the loop. Return its result or raise its answer, the same live and in a replay."""
        if tool.tool_def.tool_kind in ("tool-search", "capability-load"):  # These only change the run's own state.
            return await self.wrapped.call_tool(name, tool_args, ctx, tool)
        position, call = _find_call(ctx)
        if call is None:
            message = f"Tenure cannot record the call of {name!r}, because the response has no single call with its ID"
            raise ai.UserError(f"{message}. In your own code, call a function with @tenure.effect or @tenure.step")
        noting = _NotingContext(**{each.name: getattr(ctx, each.name) for each in fields(ctx) if each.init}, notes=[])

        async def invoke() -> Any:
            managed = _manage_connections(tool) if "django" in sys.modules else tool
            try:
                with durable_unit_scope():
                    return _attach_notes(noting, await self.wrapped.call_tool(name, tool_args, noting, managed))
            except ai.ModelRetry as retry:
                cause = _find_hidden_failure(retry)
                if cause is not None:  # The tool may have acted, so this must not pass for its answer.
                    raise _Unanswered(retry.message) from cause
                raise

        async def tell(error: Exception) -> Any:
            """Return the reply that the model gets for an error, in storable form."""
            if not isinstance(error, (*ANSWERS, _Unanswered)):
                # The agent's error hook may turn any other error into a result or an answer, or raise it again.
                hook = ctx.root_capability.on_tool_execute_error
                definition = tool.tool_def
                try:
                    result = await hook(ctx, call=call, tool_def=definition, args=tool_args, error=error)
                    return _attach_notes(noting, {"result": result})
                except (*ANSWERS, ValidationError) as answer:
                    error = answer
            return _attach_notes(noting, _store_answer(error))

        index = f"{ctx.run_step} {position} {ctx.tool_call_approved}"
        state = find_capability_state(ctx)
        kind = _kind(tool, one_write=name in self.one_write)
        result = await self.loop.tool(
            IN_LOOP, index, name, call.args_as_dict(), kind, invoke, tell, state=state, function=_find_function(tool)
        )
        value = result.value if isinstance(result, Told) else result
        if isinstance(value, dict) and NOTES in value:
            if not noting.notes:  # The result is replayed, so the tool has not emitted or enqueued anything yet.
                await _replay_notes(ctx, value[NOTES])
            value = value["value"]

        # pydantic-ai next adds this call to its usage, which must not count as a change by the other running tools.
        if (stack := _until_counted.get()) is not None:
            stack.enter_context(self.loop.counting())

        return _return_or_raise(value) if isinstance(result, Told) else value


def _return_or_raise(told: Any) -> Any:
    """Return the text of a rejection or the error hook's result. Raise an answer that `_store_answer` has stored."""
    if isinstance(told, str):
        return told
    for kind in ANSWERS:
        if kind.__name__ in told:
            raise kind(**told[kind.__name__])
    return told["result"]


def _store_answer(error: Exception) -> dict[str, Any]:
    """Return the name of an answer's class with its arguments. Any other error becomes a `ModelRetry`."""
    for kind, names in ANSWERS.items():
        if isinstance(error, kind):
            values = {each: getattr(error, each) for each in names if hasattr(error, each)}
            return {kind.__name__: values or {"message": str(error)}}
    return {ai.ModelRetry.__name__: {"message": str(error)}}


async def _replay_notes(ctx: ai.RunContext, notes: list[Any]) -> None:
    """Repeat the calls of ``enqueue`` and ``emit`` that `_NotingContext` has noted."""
    for note in notes:
        if isinstance(note, list):
            content, options = note
            ctx.enqueue(*content, **options)
        else:
            await ctx.emit(note)


def _find_call(ctx: ai.RunContext) -> tuple[int | None, ai.ToolCallPart | None]:
    """Return the position of the present tool call in the last response, and the call, if exactly one matches."""
    responses = [each for each in ctx.messages if isinstance(each, ai.ModelResponse)]
    calls = responses[-1].tool_calls if responses else ()
    wanted = (ctx.tool_call_id, ctx.tool_name)
    found = [(at, call) for at, call in enumerate(calls) if (call.tool_call_id, call.tool_name) == wanted]
    return found[0] if len(found) == 1 else (None, None)


def _kind(tool: ai.ToolsetTool, *, one_write: bool) -> Kind:
    definition = tool.tool_def
    if getattr(definition, "durable", None) is False:
        return Kind.DECORATED  # Like a decorated tool, it runs in every attempt, and its result is not stored.
    return kind_of(_find_function(tool), read_only=_is_read_only(definition), one_write=one_write)


def _find_function(tool: ai.ToolsetTool) -> object:
    while hasattr(tool, "source_tool"):  # A combined toolset hides the tool that knows the user's function.
        tool = tool.source_tool
    # ``call_func`` is a bound method of the tool's schema, which has the user's function.
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)


def _manage_connections(tool: Any) -> Any:
    """Return a copy of a plain tool that returns Django's connections in its thread. Other tools stay as they are."""
    if hasattr(tool, "source_tool"):
        return replace(tool, source_tool=_manage_connections(tool.source_tool))
    schema: Any = getattr(getattr(tool, "call_func", None), "__self__", None)
    if getattr(schema, "is_async", True) or not hasattr(schema, "function"):
        return tool

    def call(*args: Any, **kwargs: Any) -> Any:
        with manage_anyio_thread():
            return schema.function(*args, **kwargs)

    managed = copy.copy(schema)
    managed.function = call
    return replace(tool, call_func=MethodType(tool.call_func.__func__, managed))


def _is_read_only(definition: ai.ToolDefinition) -> bool:
    if hasattr(definition, "annotations"):
        return definition.annotations is not None and definition.annotations.read_only is True
    hints = (definition.metadata or {}).get("annotations")  # Older versions only pass on those of an MCP server.
    return isinstance(hints, dict) and hints.get("readOnlyHint") is True


def _find_hidden_failure(retry: ai.ModelRetry) -> BaseException | None:
    """Return the timeout or the MCP error behind a `ModelRetry`, after which the tool may have acted, or None."""
    # A tool's timeout becomes ``raise ModelRetry from None``.
    if retry.__suppress_context__ and isinstance(retry.__context__, TimeoutError):
        return retry.__context__
    for cause in errors.flatten_group(retry if retry.__cause__ is None else retry.__cause__):
        is_mcp = any(each.__name__.lower() == "mcperror" for each in type(cause).__mro__)
        if not is_mcp:
            continue
        code = getattr(getattr(cause, "error", None), "code", None)
        if code not in INVALID_CALL:  # After one of those codes, the tool has not run.
            return cause
    return None
