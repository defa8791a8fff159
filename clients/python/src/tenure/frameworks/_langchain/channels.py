"""The state that a tool can change beside its result: the context, and the channels of its graph."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from langchain_core.runnables.config import var_child_runnable_config
from langgraph.config import get_config
from langgraph.store.memory import InMemoryStore

from tenure._base import errors
from tenure._inspection.codec import codec
from tenure._inspection.identity.graph_arguments import SEND, list_configured
from tenure.frameworks._langchain.messages import restore, store

READ = "__pregel_read"


def list_loop_state(runtime: Any, config: Mapping[str, Any]) -> dict[str, object]:
    """Return the objects that all tools of a loop can change: the context, configured values and a memory store."""
    state = {f"config.{name}": each for name, each in list_configured(config).items()}
    if isinstance(runtime.store, InMemoryStore):
        # Such a store dies with its process, so a replay must restore its contents, which are in private attributes.
        state["store"] = getattr(runtime.store, "_data", None)
        state["store.vectors"] = getattr(runtime.store, "_vectors", None)
    return {"context": runtime.context, **state}


class Channels:
    """The channels as one tool call sees them. Its writes go into a list, which a replay fills again."""

    def __init__(self, request: Any) -> None:
        self._values = request.state
        self._config = request.runtime.config
        self._original = self._config["configurable"]
        if SEND not in self._original:
            message = "this version of LangGraph hides the writes of tools, so a replay would lose them"
            raise errors.UnsupportedType(f"{message}. Upgrade Tenure, or install an older langgraph")
        self._writes: list[Any] = []
        self._sent: set[int] = set()  # the ids of the writes that the graph has. A replay has added the others.
        self._lock = threading.RLock()

    @property
    def state(self) -> dict[str, object]:
        """The objects whose changes are stored with the tool's result, by name.

        A tool can change the graph's state in two ways: by writing to a channel, or by editing a value in place, as in
        ``state["files"][path] = text``. The messages are left out, because replayed turns and tools rebuild them.
        """
        values = {f"state.{name}": each for name, each in self._values.items() if name != "messages"}
        return {"writes": self._writes, **values}

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Route the tool's reads and writes of channels through this object for the block."""
        configurable = self._original | {SEND: self._send, READ: self._read}
        # A tool finds its configuration in its runtime or in a context variable, so both get the replacement.
        self._config["configurable"] = configurable
        token = var_child_runnable_config.set({**get_config(), "configurable": configurable})
        try:
            yield
        finally:
            var_child_runnable_config.reset(token)
            self._config["configurable"] = self._original
            self._send_restored()

    def _send(self, writes: Iterable[tuple[str, Any]]) -> None:
        """Pass writes on to the graph, and keep them for a replay."""
        with self._lock:
            self._send_restored()  # Replayed writes are older, so the graph must get them first.
            for channel, value in writes:
                self._original[SEND]([(channel, value)])
                if channel.startswith("__"):  # LangGraph's own write, such as the answer to an interrupt
                    continue
                write = (channel, _pack(store(value, self._values["messages"])))
                self._sent.add(id(write))  # Keep `_send_restored` from sending it again.
                self._writes.append(write)

    def _read(self, *args: Any, **kwargs: Any) -> Any:
        self._send_restored()  # The read must see the replayed writes too.
        return self._original[READ](*args, **kwargs)

    def _send_restored(self) -> None:
        """Give the graph the writes that a replay has put into the list."""
        with self._lock:
            for write in [each for each in self._writes if id(each) not in self._sent]:
                self._sent.add(id(write))
                channel, packed = write
                value = restore(_unpack(packed), self._values["messages"])
                self._original[SEND]([(channel, value)])


def _pack(value: object) -> object:
    """Return a written value as encoded text or, if it cannot be encoded, in a list of one item.

    Writes are stored as a loop's state, which omits fields that look like credentials, such as a file named "secret".
    Text has no fields, so it is stored whole.
    """
    try:
        return codec.encode(value).decode(errors="surrogatepass")
    except (TypeError, ValueError):
        return [value]


def _unpack(packed: Any) -> object:
    """Undo `_pack`."""
    return codec.decode(packed.encode(errors="surrogatepass")) if isinstance(packed, str) else packed[0]
