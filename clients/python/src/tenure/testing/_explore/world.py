"""The real-world effects that a test names, and the state that has to be reset between scenarios."""

from __future__ import annotations

import copy
import inspect
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, MutableSequence, MutableSet
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

from tenure._inspection.library_errors.error_outcomes import outcome_of

Container = MutableSequence[Any] | MutableMapping[Any, Any] | MutableSet[Any]


class Observer(Protocol):
    """Receives the calls of mocks, and may raise to interrupt them."""

    def before_call(self, source: str) -> None: ...
    def after_call(self, source: str, value: object) -> None: ...


class ListSource:
    """A list that gets one entry each time the effect happens."""

    def __init__(self, entries: list[Any]) -> None:
        self.entries = entries
        self._seen = len(entries)

    def read_new(self) -> list[Any]:
        new = self.entries[self._seen :]
        self._seen = len(self.entries)
        return new


class FunctionSource:
    """A function that returns everything that has happened so far, in any order."""

    def __init__(self, name: str, read: Callable[[], Iterable[Any]]) -> None:
        self._name = name
        self._read = read
        self._seen: Counter[str] = Counter()
        self.entries: Iterable[Any] = []

    def read_new(self) -> list[Any]:
        """Return the entries that were added since the last call. They are counted by their ``repr``."""
        entries = self.entries = self._read()
        if not isinstance(entries, Iterable) or isinstance(entries, str | bytes):
            raise TypeError(f"effect {self._name!r} returned {entries!r}; it must return a list of what has happened")
        now: Counter[str] = Counter()
        new = []
        for entry in entries:
            text = repr(entry)
            now[text] += 1
            if now[text] > self._seen[text]:
                new.append(entry)
        self._seen = now
        return new


class World:
    """The external systems that the test has named: lists, mocks, functions and durable state."""

    def __init__(
        self, effects: Mapping[str, object], state: Iterable[Container], setup: Callable[[], object] | None
    ) -> None:
        self.names = list(effects)
        self.polled: dict[str, ListSource | FunctionSource] = {}
        self.mocks: dict[str, Any] = {}
        self.observer: Observer | None = None
        self._setup = setup
        self._state = list(state)
        for container in self._state:
            if not isinstance(container, MutableSequence | MutableMapping | MutableSet):
                raise TypeError(f"state takes dicts, lists and sets, not {container!r}. Reset anything else in setup=")
        for name, source in effects.items():
            self._add(name, source)
        self.lists = {id(each.entries): name for name, each in self.polled.items() if isinstance(each, ListSource)}
        self._initial = self.snapshot()
        self._scripts = {name: mock.side_effect for name, mock in self.mocks.items()}

    def _add(self, name: str, source: Any) -> None:
        if isinstance(source, list):
            self.polled[name] = ListSource(source)
        elif callable(source) and hasattr(source, "call_args_list"):
            # `create_autospec` returns a wrapper function instead of a mock. The mock is in the wrapper's `mock`
            # attribute.
            self.mocks[name] = source.mock if inspect.isfunction(source) else source  # type: ignore[attr-defined]
        elif callable(source) and _takes_no_arguments(source):
            self.polled[name] = FunctionSource(name, source)
        else:
            raise TypeError(
                f"effect {name!r} must be a list, a mock, or a function without arguments that returns what has "
                f"happened, not {source!r}. To watch the calls of a function, replace it with Mock(wraps=function)"
            )

    @property
    def containers(self) -> list[Container]:
        return [*(each.entries for each in self.polled.values() if isinstance(each, ListSource)), *self._state]

    def is_durable(self, value: object) -> bool:
        return any(value is each for each in (*self._state, *(source.entries for source in self.polled.values())))

    def snapshot(self) -> list[tuple[Any, Any]]:
        """Return the containers with copies of their contents."""
        lists = [(each.entries, list(each.entries)) for each in self.polled.values() if isinstance(each, ListSource)]
        return [*lists, *((container, copy.deepcopy(container)) for container in self._state)]

    def restore(self, snapshot: list[tuple[Any, Any]]) -> None:
        """Restore the containers from a snapshot, and discard the effects since the last poll."""
        self._refill(snapshot)
        self._discard_new_effects()

    def _discard_new_effects(self) -> None:
        for source in self.polled.values():
            source.read_new()

    def _refill(self, snapshot: list[tuple[Any, Any]]) -> None:
        for container, saved in snapshot:
            # Copy the state, because a handler may change its values in place. A list of effects only grows.
            contents = saved if id(container) in self.lists else copy.deepcopy(saved)
            container.clear()
            if isinstance(container, MutableSequence):
                container.extend(contents)
            elif isinstance(container, MutableMapping):
                container.update(contents)
            else:
                container.__ior__(contents)  # `|=`, because a MutableSet need not have `update`

    def reset(self) -> None:
        """Prepare for the next scenario."""
        self.observer = None
        self._refill(self._initial)
        for name, mock in self.mocks.items():
            mock.reset_mock()
            if isinstance(self._scripts[name], Iterator):
                # Give each scenario the mock's scripted results from their start.
                self._scripts[name], mock.side_effect = itertools.tee(self._scripts[name])
        if self._setup is not None:
            self._setup()
        self._discard_new_effects()  # The reset and the setup may have caused some.

    @contextmanager
    def intercept_mocks(self) -> Iterator[None]:
        """Intercept calls to the mocks during the block. Afterwards, restore the test's objects."""
        with ExitStack() as stack:
            stack.callback(self._finish)
            for name, mock in self.mocks.items():
                # unittest.mock creates a separate class for every mock, so patching `__call__` on the class affects
                # only this mock.
                kind = type(mock)
                kind.__call__ = self._intercept(name, kind.__call__, is_async=hasattr(kind, "await_count"))
                stack.callback(delattr, kind, "__call__")
            yield

    def _finish(self) -> None:
        """Reset the test's objects a last time, without calling its ``setup``."""
        self._setup = None
        self.reset()

    def _intercept(self, name: str, original: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
        """Return a ``__call__`` for a mock that notifies the observer. A call that ends in doubt counts as happened."""

        @contextmanager
        def observe_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[None]:
            observer = self.observer
            if observer is None:
                yield
                return
            observer.before_call(name)
            try:
                yield
            except Exception as error:
                if outcome_of(error, handled=error.__context__, retries_known=True) == "in_doubt":
                    observer.after_call(name, MockCall(args, kwargs))
                raise
            observer.after_call(name, MockCall(args, kwargs))

        def call(mock: Any, /, *args: Any, **kwargs: Any) -> Any:
            with observe_call(args, kwargs):
                return original(mock, *args, **kwargs)

        async def call_async(mock: Any, /, *args: Any, **kwargs: Any) -> Any:
            with observe_call(args, kwargs):
                return await original(mock, *args, **kwargs)

        return call_async if is_async else call


class MockCall:
    """The arguments of one call of a mock."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.args = args
        self.kwargs = kwargs

    def __repr__(self) -> str:
        return ", ".join([*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())])


def _takes_no_arguments(function: Callable[..., Any]) -> bool:
    try:
        inspect.signature(function).bind()
    except TypeError:
        return False
    except ValueError:  # some built-in functions have no signature
        return True
    return True
