"""Says whether the objects of a class are data or resources: by the user's marks, or else by two tables."""

from __future__ import annotations

import functools
from enum import Enum, auto
from typing import TypeVar
from weakref import WeakKeyDictionary

from tenure._base import errors
from tenure._inspection.codec.object_state import by_class, declares_fields, is_native

C = TypeVar("C", bound=type)


class Kind(Enum):
    DATA = auto()
    RESOURCE = auto()


# A package, and those of its classes that say how work is done, and not which. docs/reference/inputs.md lists them.
RESOURCES = {
    "tenure": "Agent Client SyncClient Run SyncRun Lease SyncLease Limit SyncLimit",
    "_thread": "lock RLock",
    "asyncio": "AbstractEventLoop Barrier Condition Event Lock Semaphore Timeout",
    "concurrent": "Executor",
    "logging": "Logger LoggerAdapter",
    "smtplib": "SMTP",
    "sqlite3": "Connection Cursor",
    "threading": "Barrier Condition Event Semaphore",
    "unittest": "NonCallableMock",
    "agents": "AgentBase BaseSandboxSession MCPServer Model ModelProvider _FailureHandlingFunctionToolInvoker",
    "aiohttp": "ClientSession",
    "anthropic": "BaseClient SyncAPIResource AsyncAPIResource",
    "asyncpg": "Connection Pool",
    "botocore": "BaseClient",
    "deepagents": "BackendProtocol _ClientCache",
    "ddgs": "DDGS",
    "django": "BaseCache BaseDatabaseWrapper BaseEmailBackend",
    "exa_py": "Exa",
    "fastmcp": "Client ClientGroup",
    "flask": "Flask",
    "flask_sqlalchemy": "SQLAlchemy",
    "httpx": "BaseClient",
    "httpx2": "BaseClient",
    "langchain": "AgentMiddleware BM25ToolRetriever EmbeddingToolRetriever MCPAdapter _SessionResources",
    "langchain_core": "BaseCallbackHandler BaseCallbackManager Embeddings Runnable VectorStore",
    "langgraph": "BaseCheckpointSaver BaseStore",
    "mcp": "ClientSession",
    "openai": "BaseClient SyncAPIResource AsyncAPIResource",
    "psycopg": "BaseConnection",
    "psycopg_pool": "BasePool",
    "pydantic_ai": "AbstractAgent AbstractCapability AbstractToolset FunctionSchema Model Workspace",
    "redis": "Redis",
    "requests": "Session",
    "slack_sdk": "BaseClient AsyncBaseClient",
    "sqlalchemy": "Engine AsyncEngine Connection AsyncConnection Session AsyncSession sessionmaker async_sessionmaker "
    "scoped_session",
    "stripe": "StripeClient",
    "tavily": "AsyncTavilyClient TavilyClient",
    "temporalio": "Client",
}
# These declare no fields, or derive from a resource, but all of their attributes are data.
_DATA = {
    "anthropic": "NotGiven Omit",
    "collections": "ChainMap UserDict UserList UserString",
    "langchain_core": "BaseTool",
    "langgraph": "Send",
    "openai": "NotGiven Omit",
}
_KNOWN = {
    f"{package}.{name}": kind
    for kind, table in ((Kind.RESOURCE, RESOURCES), (Kind.DATA, _DATA))
    for package, names in table.items()
    for name in names.split()
}
_marks: WeakKeyDictionary[type, Kind] = WeakKeyDictionary()


def data(cls: C) -> C:
    """Mark a class whose objects say which work a call is. All their attributes are then compared, also private ones.

    Use it as a decorator, or call it with a library's class. It applies to subclasses too. Dataclasses, attrs classes
    and pydantic models need no mark.
    """
    if isinstance(cls, type) and is_native(cls):
        message = f"{cls.__name__} keeps its state outside of Python attributes, so Tenure cannot read it"
        raise errors.UnsupportedType(f"{message}. Pass its content instead, or name that input in varies=")
    return _mark(cls, Kind.DATA)


def resource(cls: C) -> C:
    """Mark a class whose objects never say which work a call is, such as a client or a cache. They are never compared.

    Use it like `data`. Do not mark a class that holds a customer or an amount, or a call can get another's result.
    """
    return _mark(cls, Kind.RESOURCE)


def _mark(cls: C, kind: Kind) -> C:
    if not isinstance(cls, type) or cls.__module__ == "builtins":
        given = f"the built-in {cls.__name__}" if isinstance(cls, type) else f"an object of {type(cls).__name__}"
        message = f"tenure.{kind.name.lower()} takes a class of your own or of a library, not {given}"
        raise errors.InvalidArgument(f"{message}. To exempt one input, name it in varies=")
    _marks[cls] = kind
    for cached in (kind_of, find_mark, has_marked_model):
        cached.cache_clear()  # type: ignore[union-attr]
    return cls


def name_class(cls: type) -> str:
    return f"{str(cls.__module__).partition('.')[0]}.{cls.__name__}"


@by_class
def kind_of(cls: type) -> Kind | None:
    """Return the kind of the nearest base class that has one."""
    return next(filter(None, (_marks.get(each) or _KNOWN.get(name_class(each)) for each in cls.__mro__)), None)


@by_class
def find_mark(cls: type) -> Kind | None:
    """Like `kind_of`, but only by the user's marks."""
    return next(filter(None, map(_marks.get, cls.__mro__)), None)


@functools.cache
def has_marked_model() -> bool:
    """Return whether any class that declares fields is marked as a resource."""
    return any(kind is Kind.RESOURCE and declares_fields(cls) for cls, kind in list(_marks.items()))
