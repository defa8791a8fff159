"""Everything that the client does to its host process beyond Python's public interfaces.

No other module patches a class, reads another thread's stack, calls ctypes or exits the process. Each technique here
serves a tested guarantee, and ``TENURE_DISABLE_PATCHES`` turns it off by name (comma-separated, or ``all``):

* ``executors``: wraps ``submit`` of the standard executors, to find calls that outlive a cancelled ``await``, and
  to give the calls of a thread pool the run that submitted them.
* ``requests``: wraps the methods of HTTP libraries that send a request, to learn whether a reservation was billed,
  and whether an effect that raised may have happened. A metered client also wraps the handshake of ``websockets``, to
  warn about model calls that bypass it.
* ``inspection``: reads the stacks of anyio's worker threads and of a blocked event loop, and on Python 3.11 the context
  of a task. A replay also reads the arguments of a handler's tasks, and whether its tasks and threads only wait.
  To find the class of a caught error, it reads the variables of its callers, and looks for botocore's clients.
  With an adapter, a replay follows the references from its handler, to find the objects that other runs share.
  `work` may look on its own stack for the main task of ``asyncio.run``.
* ``forks``: in a forked child, closes inherited connections to sidecars, detaches inherited event loops, and keeps
  inherited gRPC objects from being finalized.
* ``exit``: exits the process when a signal requested a shutdown and the shutdown has run out of time.

``_extensions/commands/guard.py`` also calls ctypes and exits, but in a process of its own, or on behalf of the CLI.
"""

from __future__ import annotations

import asyncio
import ctypes
import functools
import gc
import importlib
import inspect
import logging
import os
import queue
import signal
import socket
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar
from enum import Enum, auto
from pathlib import Path
from types import FrameType
from typing import Any, Literal, get_args

from tenure._base.runtime.sent_requests import SentRequest, describe_request, note_body, note_bytes

__all__ = [
    "OnRequestEnd",
    "ThreadState",
    "anyio_calls",
    "close_connections",
    "current_line",
    "detach_from_parent",
    "enabled",
    "endpoint_of",
    "exit_now",
    "find_in_callers",
    "find_main_task",
    "list_instances",
    "list_referents",
    "pass_to_thread_pools",
    "replace_builtin_method",
    "task_arguments",
    "task_context",
    "thread_states",
    "waits_for_tasks",
    "watch_executors",
    "watch_requests",
    "watch_websockets",
]

log = logging.getLogger("tenure")

VARIABLE = "TENURE_DISABLE_PATCHES"
Technique = Literal["executors", "requests", "inspection", "forks", "exit"]
OnSubmit = Callable[[Future[Any], Callable[..., Any]], None]
# Returns the value for a call in a pool, given that of its submitter, and the function with its arguments.
Derive = Callable[[Any, tuple[object, ...]], object]
# Receives a request's response, or the error that ended the request.
OnRequestEnd = Callable[[object], None]
OnRequest = Callable[[SentRequest], OnRequestEnd | None]

_OWN_WAITS = "tenure._replay.drivers"
_SYNCHRONIZING = {f"asyncio.{name}" for name in ("locks", "queues", "taskgroups", "tasks", "threads")}

_wrapping = threading.Lock()
_wrapped: set[type] = set()
# The variables that calls in thread pools inherit from their submitter.
_passed: Mapping[ContextVar[Any], Derive] = {}
_request_observers: frozenset[OnRequest] = frozenset()
# For each HTTP library that is not wrapped yet: the classes and methods that wait for the response to one request.
# urllib and requests use http.client. So does boto3, but its retries of a refused connection never get that far.
_unwrapped_senders = {
    "httpx": (("Client", "send"), ("AsyncClient", "send")),
    "httpx2": (("Client", "send"), ("AsyncClient", "send")),
    "http.client": (("HTTPConnection", "getresponse"),),
    "botocore.httpsession": (("URLLib3Session", "send"),),
    "aiohttp": (("ClientResponse", "start"),),
}


def enabled(technique: Technique) -> bool:
    return technique not in _parse_disabled(os.environ.get(VARIABLE, ""))


@functools.cache
def _parse_disabled(setting: str) -> frozenset[str]:
    known = get_args(Technique)
    names = frozenset(setting.lower().replace(",", " ").split())
    if unknown := names - {*known, "all"}:
        log.warning("%s: ignoring %s. Use all, or any of %s", VARIABLE, ", ".join(sorted(unknown)), ", ".join(known))
    return frozenset(known) if "all" in names else names


# ---- executors -------------------------------------------------------------------------------------------------


def watch_executors(on_submit: OnSubmit) -> None:
    """Call ``on_submit`` after each ``submit`` of the executor classes that are loaded. Each is wrapped only once."""
    processes = getattr(sys.modules.get("concurrent.futures.process"), "ProcessPoolExecutor", None)
    for executor in filter(None, (ThreadPoolExecutor, processes)):
        if executor not in _wrapped and enabled("executors"):
            with _wrapping:
                if executor not in _wrapped:
                    _wrap_submit(executor, on_submit)
                    _wrapped.add(executor)


def _wrap_submit(executor: Any, on_submit: OnSubmit) -> None:
    original: Callable[..., Future[Any]] = executor.submit

    @functools.wraps(original)
    def submit(self: Executor, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        # The pool of interpreters is a subclass of the thread pool, but cannot share objects with its calls.
        in_thread = executor is ThreadPoolExecutor and type(self).__name__ != "InterpreterPoolExecutor"
        values = _derive_values((fn, *args, *kwargs.values())) if in_thread else {}
        call = original(self, functools.partial(_call_with, fn, values) if values else fn, *args, **kwargs)
        on_submit(call, fn)
        return call

    executor.submit = submit


def _derive_values(submitted: tuple[object, ...]) -> dict[ContextVar[Any], object]:
    return {variable: derive(value, submitted) for variable, derive in _passed.items() if (value := variable.get(None))}


def pass_to_thread_pools(variable: ContextVar[Any], derive: Derive = lambda value, _: value) -> None:
    """Set ``variable`` in the calls of thread pools, which inherit no context, to its value in their submitter."""
    global _passed
    with _wrapping:
        _passed = {**_passed, variable: derive}


def _call_with(function: Callable[..., Any], values: dict[Any, Any], /, *args: Any, **kwargs: Any) -> Any:
    tokens = [variable.set(value) for variable, value in values.items()]
    try:
        return function(*args, **kwargs)
    finally:
        for token in tokens:
            token.var.reset(token)


# ---- requests --------------------------------------------------------------------------------------------------


def watch_requests(on_request: OnRequest) -> None:
    """Call ``on_request`` for each request of the HTTP libraries that are loaded. Each is wrapped only once."""
    global _request_observers
    if on_request not in _request_observers:
        with _wrapping:
            _request_observers |= {on_request}
    if sys.modules.keys().isdisjoint(_unwrapped_senders) or not enabled("requests"):
        return
    with _wrapping:
        for library, methods in list(_unwrapped_senders.items()):
            classes = [_find_class(library, name) for name, _ in methods]
            if all(classes):  # Another thread may still be importing the library.
                del _unwrapped_senders[library]
                for sender, (_, method) in zip(classes, methods, strict=True):
                    setattr(sender, method, _wrap_sender(getattr(sender, method)))
                if library == "http.client":
                    _wrap_connection(classes[0])
                elif library == "aiohttp":
                    _wrap_aiohttp_request(_find_class(library, "ClientRequest"))


def _find_class(library: str, name: str) -> Any:
    found = getattr(sys.modules.get(library), name, None)
    if found is None or library != "http.client":
        return found
    # While a cassette of vcrpy is in use, the module's attribute is a temporary class.
    classes = [each for each in object.__subclasses__() if each.__name__ == name and each.__module__ == library]
    return classes[0] if classes and found not in classes else found


def _wrap_connection(connection: Any) -> None:
    original = connection.send

    @functools.wraps(original)
    def send(self: object, data: object) -> Any:
        note_bytes(self, data)
        return original(self, data)

    connection.send = send


def _wrap_aiohttp_request(request: Any) -> None:
    original: Any = getattr(request, "send", None)

    async def send(self: object, *args: Any, **kwargs: Any) -> Any:
        response = await original(self, *args, **kwargs)
        note_body(response, self)
        return response

    if inspect.iscoroutinefunction(original):
        request.send = functools.wraps(original)(send)


def _wrap_sender(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def send(*args: Any, **kwargs: Any) -> Any:
        finish = _start_request(*args, *kwargs.values())
        try:
            response = original(*args, **kwargs)
        except BaseException as error:
            finish(error)
            raise
        finish(response)
        return response

    @functools.wraps(original)
    async def send_async(*args: Any, **kwargs: Any) -> Any:
        finish = _start_request(*args, *kwargs.values())
        try:
            response = await original(*args, **kwargs)
        except BaseException as error:
            finish(error)
            raise
        finish(response)
        return response

    return send_async if inspect.iscoroutinefunction(original) else send


def _start_request(*args: object) -> OnRequestEnd:
    request = describe_request(*args[:2])
    ends = [end for observer in _request_observers if (end := observer(request)) is not None]

    def finish(result: object) -> None:
        for end in ends:
            end(result)

    return finish


@functools.cache
def watch_websockets(on_connect: Callable[[str], None]) -> None:
    """Call ``on_connect`` with the path of each connection that the package websockets opens, if it is installed."""
    if not enabled("requests"):
        return
    with suppress(ImportError, AttributeError):
        # The SDKs import the package only when they connect, which would be too late.
        protocol = importlib.import_module("websockets.client").ClientProtocol
        original = protocol.send_request

        @functools.wraps(original)
        def send_request(self: object, request: Any) -> Any:
            on_connect(request.path)
            return original(self, request)

        protocol.send_request = send_request


# ---- inspection ------------------------------------------------------------------------------------------------


def anyio_calls() -> Iterator[tuple[str, Context]]:
    """Yield the thread name and the context of each running ``anyio.to_thread`` call. anyio uses no executor."""
    if "anyio" not in sys.modules or not enabled("inspection"):
        return
    workers = [thread for thread in threading.enumerate() if type(thread).__module__.startswith("anyio.")]
    frames = sys._current_frames() if workers else {}
    for worker in workers:
        if worker is not threading.current_thread():
            yield from ((worker.name, context) for context in _call_contexts(worker, frames.get(worker.ident or 0)))


def _call_contexts(worker: threading.Thread, frame: FrameType | None) -> list[Context]:
    """Return the contexts among the local variables of an anyio worker thread's ``run`` method.

    The local variables of the application's function, which ``run`` calls, are never read.
    """
    called = None
    while frame is not None and frame.f_code is not type(worker).run.__code__:
        called = frame.f_code
        frame = frame.f_back
    # Ignore a worker thread that is idle (waiting in `Queue.get`). Its variables may still hold the context of a
    # finished call.
    if frame is None or called is queue.Queue.get.__code__:
        return []
    return [value for value in list(frame.f_locals.values()) if type(value) is Context]


def list_referents(value: object) -> list[Any]:
    """Return the objects that an object refers to, without running any of its code."""
    return gc.get_referents(value) if enabled("inspection") else []


def task_context(task: asyncio.Task[Any]) -> Context | None:
    if sys.version_info >= (3, 12):
        return task.get_context()
    return next((each for each in list_referents(task) if type(each) is Context), None)


def task_arguments(task: asyncio.Task[Any]) -> list[object]:
    """Return the arguments of the coroutine that a task runs, or else the texts that it has captured."""
    frame = getattr(task.get_coro(), "cr_frame", None) if enabled("inspection") else None
    if frame is None:
        return []
    found = inspect.getargvalues(frame)
    arguments = [found.locals.get(name) for name in (*found.args, found.varargs, found.keywords) if name]
    captured = [found.locals.get(name) for name in frame.f_code.co_freevars]
    return arguments or [each for each in captured if isinstance(each, str)]


def waits_for_tasks(task: asyncio.Task[Any]) -> bool:
    """Return whether only another task or thread can wake a task, as opposed to a timer or a socket."""
    waiter = getattr(task, "_fut_waiter", None) if enabled("inspection") else None
    if waiter is None or waiter.done():
        return False
    if isinstance(waiter, asyncio.Task) or type(waiter).__name__ == "_GatheringFuture":
        return True
    awaited: Any = task.get_coro()
    module = ""
    function = ""
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        module = frame.f_globals.get("__name__", "")
        function = frame.f_code.co_name
        if module == _OWN_WAITS and function == "wait":
            return True
        if module == "asyncio.tasks" and function == "wait" and frame.f_locals.get("timeout") is not None:
            return False
        if module.startswith("anyio.") and function != "__aexit__":
            return False  # anyio waits for sockets with events.
        awaited = awaited.cr_await
    return module in _SYNCHRONIZING and function != "sleep"


class ThreadState(Enum):
    RUNNING = auto()
    WAITING = auto()  # for another thread
    TIMED = auto()  # It waits for a result, but continues without it after a timeout.
    FREE = auto()  # It has ended, or is idle in its pool.


def thread_states(thread_ids: set[int]) -> dict[int, ThreadState]:
    frames = sys._current_frames() if thread_ids and enabled("inspection") else {}
    frames.pop(threading.get_ident(), None)  # This frame would refer to itself.
    return {each: _thread_state(frames.get(each), frames) for each in thread_ids}


def _thread_state(frame: FrameType | None, frames: Mapping[int, FrameType]) -> ThreadState:
    if frame is None:
        return ThreadState.FREE
    module = frame.f_globals.get("__name__")
    function = frame.f_code.co_name
    if module == "concurrent.futures.thread" and function == "_worker":
        return ThreadState.FREE
    if module != "threading" or function not in ("wait", "join", "_wait_for_tstate_lock"):
        return ThreadState.RUNNING
    if _is_waking(frame, frames):
        return ThreadState.RUNNING
    if frame.f_locals.get("timeout") is not None and _is_users_wait_for_futures(frame):
        return ThreadState.TIMED
    # `Thread.start` waits too, but continues by itself.
    caller = frame.f_back and frame.f_back.f_back
    is_starting = caller is not None and caller.f_code.co_qualname == "Thread.start"
    return ThreadState.RUNNING if is_starting else ThreadState.WAITING


def find_in_callers(candidates: list[type]) -> type | None:
    """Return the candidate that the nearest function of the application on this stack has in a variable."""
    frame = inspect.currentframe() if enabled("inspection") else None
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith("tenure."):
            for each in candidates:
                variable: object = frame.f_locals.get(each.__name__)
                if variable is each:
                    return each
        frame = frame.f_back
    return None


def find_main_task() -> object:
    """Return the task that ``asyncio.run`` waits for in this thread, if any."""
    frame = inspect.currentframe() if enabled("inspection") else None
    while frame is not None and frame.f_globals is not vars(asyncio.runners):
        frame = frame.f_back
    return None if frame is None else frame.f_locals.get("task")


def list_instances(cls: type | None) -> list[Any]:
    if cls is None or not enabled("inspection"):
        return []
    return [each for each in gc.get_objects() if issubclass(type(each), cls)]


def _is_users_wait_for_futures(frame: FrameType) -> bool:
    modules = (str(each.f_globals.get("__name__")) for each, _ in traceback.walk_stack(frame))
    callers = (each for each in modules if each != "threading")
    return next(callers, "") == "concurrent.futures._base" and not next(callers, "").startswith("tenure.")


def _is_waking(frame: FrameType, frames: Mapping[int, FrameType]) -> bool:
    """Return whether a thread's wait is over or about to be, although the thread has not run since."""
    awaited = frame.f_locals.get("self")
    if isinstance(awaited, threading.Thread):
        other = frames.get(awaited.ident or 0)
        is_ending = other is None or other.f_code.co_name in ("_worker", "run", "_bootstrap_inner", "_delete")
        return is_ending and awaited is not threading.current_thread()
    return frame.f_locals.get("waiter") not in list(getattr(awaited, "_waiters", ()))


def current_line(thread_id: int) -> str:
    """Return the innermost line of application code that a thread is running, or "" if it is not known."""
    frame = sys._current_frames().get(thread_id) if enabled("inspection") else None
    while frame is not None:
        path = frame.f_code.co_filename
        if not path.startswith(("<frozen", sys.prefix, sys.base_prefix)) and "site-packages" not in path:
            return f"{frame.f_code.co_name} ({path}:{frame.f_lineno})"
        frame = frame.f_back
    return ""


# ---- forks -----------------------------------------------------------------------------------------------------


def detach_from_parent(
    loops: Mapping[asyncio.AbstractEventLoop, int], tasks: Iterable[asyncio.Task[Any]], grpc_objects: Iterable[object]
) -> None:
    """Keep a forked child from using its parent's sockets. ``loops`` maps each event loop to the id of its thread."""
    if not enabled("forks"):
        return
    for loop, thread_id in loops.items():
        _replace_selector(loop)
        # Reinitialize libuv only for the loop of the thread that forked. Another thread may have been inside libuv
        # during the fork, which leaves its loop in an inconsistent state.
        if thread_id == threading.get_ident() and loop.is_running():
            _fork_uvloop(loop)
    unregister = getattr(asyncio.tasks, "_unregister_task", None)
    for task in tasks:
        _never_collect(task)
        if unregister is not None:
            # Hide the parent's task from asyncio. Otherwise `asyncio.run` would cancel that task when it returns in the
            # child.
            unregister(task)
    for each in grpc_objects:
        _never_collect(each)


def endpoint_of(peer_name: object) -> object:
    """Return a comparable form of a socket address. gRPC reaches IPv4 addresses through IPv6 sockets."""
    return (peer_name[0].removeprefix("::ffff:"), peer_name[1]) if isinstance(peer_name, tuple) else peer_name


def close_connections(endpoints: Container[object]) -> None:
    """Close a forked child's copies of the connections to ``endpoints``. The parent's copies are not affected.

    gRPC does not reveal its file descriptors, so this function examines all of them. Each match is replaced with
    /dev/null, so that its number is not reused while gRPC still refers to it.
    """
    if not enabled("forks"):
        return
    # With a default timeout, wrapping a descriptor would make it non-blocking, for the parent too.
    default_timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    with suppress(OSError), Path(os.devnull).open("r+b", buffering=0) as null:
        for entry in list(Path("/proc/self/fd" if sys.platform == "linux" else "/dev/fd").iterdir()):
            if _remote_endpoint(int(entry.name)) in endpoints:
                os.dup2(null.fileno(), int(entry.name), inheritable=False)
    socket.setdefaulttimeout(default_timeout)


def _remote_endpoint(descriptor: int) -> object:
    """Return the endpoint that a file descriptor is connected to, or None if it is not a connected socket."""
    with suppress(OSError):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            with socket.socket(fileno=os.dup(descriptor)) as copy:
                if copy.family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6):
                    return endpoint_of(copy.getpeername())
    return None


def _replace_selector(loop: Any) -> None:
    """Give the loop a new selector in a forked child.

    A child runs the loop once more when it closes the loop. With the inherited selector, the child would consume events
    that the parent is waiting for.
    """
    if not isinstance(loop, asyncio.SelectorEventLoop) or getattr(loop, "_selector", None) is None:
        return
    loop._selector = type(loop._selector)()  # type: ignore[attr-defined]
    loop._close_self_pipe()  # type: ignore[attr-defined]
    loop._make_self_pipe()  # type: ignore[attr-defined]
    if getattr(loop, "_signal_handlers", None):
        signal.set_wakeup_fd(loop._csock.fileno())  # type: ignore[attr-defined]


def _fork_uvloop(loop: object) -> None:
    """Call libuv's ``uv_loop_fork``, which uvloop calls only for its own subprocesses."""
    uvloop = sys.modules.get("uvloop.loop")
    if uvloop is None or not isinstance(loop, uvloop.Loop):
        return
    with suppress(AttributeError, OSError):  # some builds hide the function
        pointer_of = ctypes.pythonapi["PyCapsule_GetPointer"]
        pointer_of.restype = ctypes.c_void_p
        pointer = pointer_of(ctypes.py_object(uvloop.libuv_get_loop_t_ptr(loop)), None)
        ctypes.PyDLL(uvloop.__file__).uv_loop_fork(ctypes.c_void_p(pointer))


def _never_collect(thing: object) -> None:
    """Add a reference that is never dropped, not even at interpreter shutdown."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


# ---- for tenure.testing.explore only ---------------------------------------------------------------------------


def replace_builtin_method(kind: type, name: str, method: object) -> None:
    """Change a built-in class. A subclass would miss the modules that have imported it, and break checks of types."""
    gc.get_referents(vars(kind))[0][name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


# ---- exit ------------------------------------------------------------------------------------------------------


def exit_now(signal_number: int) -> None:
    """Exit without cleanup, as the signal would have done if the client had not handled it."""
    os._exit(128 + signal_number)
