"""HTTP clients that charge each model request to the current run, for the SDKs and the frameworks built on them.

::

    openai = AsyncOpenAI(http_client=tenure.metering.async_client(limit="openai"))

Before each model request, the client reserves its highest cost and waits for the shared limit. It then settles the cost
from the response or the stream. Other requests, such as those for batches and files, wait for neither. One client
serves all runs of a process. See docs/guide/models.md.
"""

from __future__ import annotations

import importlib
import importlib.util
import socket
import sys
from collections.abc import Mapping
from typing import Any, Literal, TypedDict, Unpack

from tenure._base import errors
from tenure._base.default_waits import BUDGET_WAIT_S, LIMIT_WAIT_S
from tenure._base.durations import Seconds, seconds
from tenure._base.runtime.host_process.requests import watch_websockets
from tenure._jobs.library_errors.rejections import rejection_in
from tenure._models.metering import prices
from tenure._models.metering.limits import Limit, SyncLimit, settings_of
from tenure._models.metering.meter import LimitUse, Meter, notice_websocket
from tenure._models.metering.recording.transport import AsyncRecordingTransport, RecordingTransport
from tenure._models.metering.requests import NUMBER_MAX, Assumptions
from tenure._models.metering.transport import AsyncTransport, Transport, bind
from tenure._models.metering.usage import Price

__all__ = ["Options", "async_client", "async_transport", "client", "rejection_in", "transport"]
__dir__ = __all__.copy

ASSUMED = {"assumed_input_tokens": 100_000, "assumed_output_tokens": 8_192}
LIBRARIES = ("httpx2", "httpx")


class Options(TypedDict, total=False):
    """The keyword arguments of all metered clients and transports."""

    record: bool
    """Whether each model request is a step, whose response later attempts get at no cost. False by default. An agent's
    tools then run again, so those that act need `tenure.effect`."""
    provider: str
    """The provider whose prices apply, as a genai-prices ID such as "azure". By default, the URL decides."""
    models: Mapping[str, str]
    """The priced model behind each name of a deployment or router, as in ``{"prod-chat": "gpt-4o"}``."""
    assumed_output_tokens: int
    """The output to reserve for a request that states no maximum. The default is 8,192."""
    assumed_input_tokens: int
    """The input to reserve for each file, and for context that the provider stores or fetches. 100,000 by default."""
    wait: Seconds
    """How long a request waits for a budget that only other reservations fill, as in `Run.reserve`. By default, it
    waits for those of its own run to end, and 30 s for others."""
    outside_run: Literal["raise", "allow"]
    """Whether a model request outside a run raises InvalidArgument (the default), or is sent without being counted."""
    library: Literal["httpx2", "httpx"]
    """The HTTP library that the SDK expects. The default is httpx2, unless it is missing or a loaded SDK is older."""
    transport: Any
    """The transport that sends the requests, for a custom CA, proxy or connection pool."""


def async_client(
    limit: str | Limit | SyncLimit | None = None, price: Price | None = None, **options: Unpack[Options]
) -> Any:
    """Return a metered ``AsyncClient`` of httpx2 or httpx, for ``http_client=`` of an SDK.

    ``limit`` is the name of a shared limit, or ``agent.limit(name, wait=..., priority=...)``. ``price`` overrides the
    known price of every model that this client calls. `Options` describes the other arguments.
    """
    meter = _meter(limit, price, options)
    library = _library(options, "AsyncBaseTransport")
    return _client(library.AsyncClient, _async_class(library, options), library, meter, options)


def client(limit: str | Limit | SyncLimit | None = None, price: Price | None = None, **options: Unpack[Options]) -> Any:
    """Return a metered synchronous client, with the arguments of `async_client`."""
    meter = _meter(limit, price, options)
    library = _library(options, "BaseTransport")
    return _client(library.Client, _sync_class(library, options), library, meter, options)


def async_transport(
    limit: str | Limit | SyncLimit | None = None, price: Price | None = None, **options: Unpack[Options]
) -> Any:
    """Return a metered transport for your own ``AsyncClient``, with the arguments of `async_client`."""
    meter = _meter(limit, price, options)
    library = _library(options, "AsyncBaseTransport")
    inner = options.get("transport") or library.AsyncHTTPTransport(limits=_pool(library), socket_options=_keep_alive())
    transport_class = _async_class(library, options)
    return transport_class(library, meter, inner)


def transport(
    limit: str | Limit | SyncLimit | None = None, price: Price | None = None, **options: Unpack[Options]
) -> Any:
    """Return a metered transport for your own synchronous client, with the arguments of `async_client`."""
    meter = _meter(limit, price, options)
    library = _library(options, "BaseTransport")
    inner = options.get("transport") or library.HTTPTransport(limits=_pool(library), socket_options=_keep_alive())
    transport_class = _sync_class(library, options)
    return transport_class(library, meter, inner)


def _async_class(library: Any, options: Options) -> Any:
    """Return the class of the async metered transport, as a subclass of the HTTP library's base transport."""
    return bind(AsyncRecordingTransport if options.get("record") else AsyncTransport, library.AsyncBaseTransport)


def _sync_class(library: Any, options: Options) -> Any:
    """Return the class of the blocking metered transport, as a subclass of the HTTP library's base transport."""
    return bind(RecordingTransport if options.get("record") else Transport, library.BaseTransport)


def _client(client_class: Any, transport_class: Any, library: Any, meter: Meter, options: Options) -> Any:
    """Create an HTTP client, and wrap each of its transports in the metered ``transport_class``."""
    # The library's default of five seconds would cut off most answers. This is exactly the default of the SDKs of
    # OpenAI and Anthropic, which take any other value for the user's choice.
    timeout = library.Timeout(600, connect=5)
    made = client_class(
        transport=options.get("transport"), timeout=timeout, limits=_pool(library), follow_redirects=True
    )
    if options.get("transport") is None:
        # A client takes no socket options, so give them to the connection pools that it has created.
        for each in (made._transport, *made._mounts.values()):
            if (pool := getattr(each, "_pool", None)) is not None:
                pool._socket_options = _keep_alive()
    # Passing the metered transport above would make httpx ignore HTTPS_PROXY, so wrap the transports afterwards.
    # `_transport` is the default one. `_mounts` maps URL patterns to a proxy's transport, or to None for the default.
    made._transport = transport_class(library, meter, made._transport)
    for pattern, proxy_transport in made._mounts.items():
        if proxy_transport is not None:
            made._mounts[pattern] = transport_class(library, meter, proxy_transport)
    return made


def _pool(library: Any) -> Any:
    """Return the pool size that the SDKs use for their own clients."""
    return library.Limits(max_connections=1_000, max_keepalive_connections=100)


def _keep_alive() -> list[tuple[int, int, int]]:
    """Return the socket options that keep a NAT from dropping a connection while the model works on a long answer."""
    # TCP_KEEPALIVE is the name of TCP_KEEPIDLE on macOS.
    values = {"TCP_KEEPIDLE": 60, "TCP_KEEPALIVE": 60, "TCP_KEEPINTVL": 60, "TCP_KEEPCNT": 5}
    tcp = [
        (socket.IPPROTO_TCP, getattr(socket, name), value) for name, value in values.items() if hasattr(socket, name)
    ]
    return [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), *tcp]


def _meter(limit: object, price: object, options: Options) -> Meter:
    """Validate the options of a metered client, and return its `Meter`."""
    if unknown := sorted(options.keys() - Options.__annotations__.keys()):
        raise TypeError(f"unknown option {unknown[0]!r}. Use limit, price, {', '.join(Options.__annotations__)}")
    if price is not None and not isinstance(price, Price):
        raise _invalid("price", "a tenure.Price(input=..., output=...)", price)
    if not isinstance(options.get("record", False), bool):
        raise _invalid("record", "True or False", options["record"])
    assumptions = _read_assumptions(options)
    outside_run = options.get("outside_run", "raise")
    provider = options.get("provider")
    if outside_run not in ("raise", "allow"):
        raise _invalid("outside_run", "'raise' or 'allow'", outside_run)
    if provider is not None and not isinstance(provider, str):
        raise _invalid("provider", "a name such as 'openai'", provider)
    wait = seconds(options["wait"], "wait") if "wait" in options else BUDGET_WAIT_S
    prices.library()  # a slow import, which would otherwise block the event loop during the first request
    watch_websockets(notice_websocket)
    models = _models(options.get("models", {}))
    return Meter(_limit_use(limit), price, provider, models, assumptions, wait, needs_run=outside_run == "raise")


def _read_assumptions(options: Options) -> Assumptions:
    assumed = []
    for name, default in ASSUMED.items():
        value = options.get(name, default)
        if type(value) is not int or not 1 <= value <= NUMBER_MAX:
            raise _invalid(name, f"a whole number from 1 to {NUMBER_MAX:,}", value)
        assumed.append(value)
    return Assumptions(*assumed)


def _is_name(value: object) -> bool:
    return isinstance(value, str) and value != ""


def _models(models: object) -> dict[str, str]:
    if not isinstance(models, Mapping) or not all(map(_is_name, (*models, *models.values()))):
        raise _invalid("models", "a mapping of names to models, such as {'prod-chat': 'gpt-4o'}", models)
    for name, model in models.items():
        if not prices.is_listed(model):
            raise errors.InvalidArgument(
                f"models maps {name!r} to {model!r}, which is not in the price list. Check its spelling, install or "
                "upgrade genai-prices, or pass price= instead",
                facts={"field": "models"},
            )
    return dict(models)


def _limit_use(limit: object) -> LimitUse | None:
    """Convert the argument ``limit`` to the limit's name, the longest wait, and the priority (None for the job's)."""
    if limit is None:
        return None
    if isinstance(limit, Limit | SyncLimit):
        return settings_of(limit)
    if isinstance(limit, str) and limit:
        return limit, LIMIT_WAIT_S, None
    raise _invalid("limit", "the name of a shared limit, or agent.limit(name)", limit)


def _library(options: Options, base: str) -> Any:
    """Import httpx2 or httpx. The options ``library`` and ``transport`` decide which, or else the loaded SDKs do.

    ``base`` names the base class that the option ``transport`` must have, such as "AsyncBaseTransport".
    """
    name: str | None = options.get("library")
    if name is not None and name not in LIBRARIES:
        raise _invalid("library", "'httpx2' or 'httpx'", name)
    inner = options.get("transport")
    if inner is not None:
        transport_library = _find_library_of(inner, base)
        contradicts_name = name is not None and name != transport_library
        if transport_library is None or contradicts_name:
            raise _invalid("transport", f"an instance of {base} of {name or 'httpx2 or httpx'}", inner)
        name = transport_library
    name = name or _expected_library()
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(f"a metered client needs an HTTP library: pip install {name}", name=name) from error


def _find_library_of(inner: object, base: str) -> str | None:
    """Return "httpx2" or "httpx" if ``inner`` is an instance of that library's class named ``base``, else None."""
    for name in LIBRARIES:
        base_class = getattr(sys.modules.get(name), base, None)  # None unless the library is loaded
        if base_class is not None and isinstance(inner, base_class):
            return name
    return None


def _expected_library() -> str:
    """Return "httpx" if a loaded SDK is too old for httpx2. Otherwise return the first library that is installed."""
    for sdk in ("anthropic", "openai"):
        base_client = sys.modules.get(f"{sdk}._base_client")  # the module in which the SDK imports its HTTP library
        if hasattr(base_client, "httpx") and not hasattr(base_client, "httpx2"):
            return "httpx"
    return next((name for name in LIBRARIES if importlib.util.find_spec(name)), LIBRARIES[0])


def _invalid(name: str, expected: str, value: object) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"{name} must be {expected}, not {value!r}", facts={"field": name})
