"""The HTTP server of the dashboard.

* It serves the dashboard's static files, and API calls as ``POST call/SERVICE.METHOD`` with a JSON body. Calls have the
  same operations, roles and errors as over gRPC. A GET request never changes state.
* A caller without an access token has the viewer role in the tenant of this sidecar's local agents.
* Other websites can neither read data nor make calls. A foreign ``Origin`` is rejected, and a cross-origin JSON request
  needs a CORS preflight that this server never grants. An allowlist of ``Host`` names prevents DNS rebinding.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import deque
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import h11
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from tenure.v1 import overview_pb2

from sidecar.core.kernel.identity import Role
from sidecar.services.calls.access.authentication import TOKEN_PREFIX
from sidecar.services.calls.caller import Access, Operation, Peer
from sidecar.services.calls.errors import ApiError, Problem, is_final, outcome_unknown, problem
from sidecar.services.calls.handlers import serve_unary
from sidecar.services.calls.lanes import lane_of, run_in_thread
from sidecar.services.calls.pages import ITEM_BYTES_MAX
from sidecar.services.registration import Api
from sidecar.web.http import HttpServer, Response, path_of, text_response

log = logging.getLogger("tenure.web")

CALL_MS = 10_000
RESPONSE_MAX_S = 12.0  # The connection is closed soon afterwards.
# A larger response is encoded in a thread. A long story takes a tenth of a second, which would delay heartbeats.
INLINE_BYTES_MAX = 2_000
BODY_BYTES_MAX = 256 * 1024
JSON = "application/json"
# With this header, a read returns this node's last known state and does not wait for a majority.
LOCAL_READ = "tenure-local-read"
# The number of encoded overviews to cache. Different viewers and filters produce different overviews.
OVERVIEWS_MAX = 20
TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "md": "text/plain; charset=utf-8",
}
# The runbooks are in the package if Tenure is installed, and in the repository if it runs from a checkout.
PACKAGED, CHECKOUT = (Path(__file__).resolve().parents[number] for number in (1, 2))
DOCS = max((PACKAGED / "packaged" / "docs", CHECKOUT / "docs"), key=Path.exists) / "operate"
RUNBOOKS = ("on-call.md", "runbook-jobs.md", "runbook-sidecars.md")
HEADERS = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cache-Control", "no-store"),
)
# HTTP statuses for the errors that the dashboard can act on. All other errors become 503.
STATUSES = {
    grpc.StatusCode.INVALID_ARGUMENT: 400,
    grpc.StatusCode.PERMISSION_DENIED: 403,
    grpc.StatusCode.UNAUTHENTICATED: 401,
    grpc.StatusCode.NOT_FOUND: 404,
    grpc.StatusCode.FAILED_PRECONDITION: 409,
    grpc.StatusCode.RESOURCE_EXHAUSTED: 429,
    grpc.StatusCode.INTERNAL: 500,
}


class DashboardServer(HttpServer):
    body_bytes_max = BODY_BYTES_MAX

    def __init__(self, api: Api, tenant: str, hosts: tuple[str, ...]) -> None:
        """Load the dashboard's files.

        ``tenant`` is the tenant that callers without an access token may view. ``hosts`` lists the ``Host`` names to
        accept in addition to loopback names.
        """
        super().__init__()
        self._api = api
        self._tenant = tenant
        self._proxy_hosts = tuple(host.lower() for host in hosts)
        self._hosts = ("localhost", "127.0.0.1", "::1", *self._proxy_hosts)
        # Recent overview responses, each with its JSON encoding.
        self._overviews: deque[tuple[Message, bytes]] = deque(maxlen=OVERVIEWS_MAX)
        directory = Path(__file__).with_name("page")
        self._files = {f"/{each.relative_to(directory)}": each.read_bytes() for each in directory.rglob("*.*")}
        self._files["/"] = self._files["/index.html"]
        self._files |= {f"/{name}": (DOCS / name).read_bytes() for name in RUNBOOKS}

    def locate(self) -> tuple[str, str]:
        """Return (URL, problem), where the URL reaches this server from this machine.

        If no such URL exists, the URL is "" and the problem explains why.
        """
        # A server that listens on all interfaces is reached through loopback.
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.host, self.host)
        if host not in self._hosts:
            return "", f"it listens on {host}, port {self.port}, but the page_hosts setting does not list {host}"
        is_ipv6 = ":" in host
        url_host = f"[{host}]" if is_ipv6 else host
        return f"http://{url_host}:{self.port}", ""

    async def handle(self, request: h11.Request, body: bytes, client: str) -> Response:
        response = await self._route(request, body, client)
        return response._replace(headers=HEADERS)

    async def _route(self, request: h11.Request, body: bytes, client: str) -> Response:
        """Serve a static file or an API call, after the checks against other websites in the module docstring."""
        headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
        path = path_of(request)
        host = headers.get("host", "")
        try:
            hostname = urlsplit(f"//{host}").hostname
            origin = urlsplit(headers.get("origin", ""))
        except ValueError as error:
            return text_response(400, f"malformed Host or Origin header: {error}")
        if hostname not in self._hosts:
            return text_response(421, f"the host {host!r} is not allowed; add it to the page_hosts setting")

        if path in self._files:
            if request.method not in (b"GET", b"HEAD"):
                return text_response(405, "only GET and HEAD are allowed")
            extension = path.rpartition(".")[2] if "." in path else "html"  # "/" is index.html
            return Response(200, TYPES[extension], self._files[path])

        if not path.startswith("/call/"):
            return text_response(404, "not found")
        if request.method != b"POST" or headers.get("content-type", "").partition(";")[0] != "application/json":
            return text_response(405, "API calls must use POST with Content-Type application/json")
        # A proxy may replace the Host header, or drop its port.
        if headers.get("origin") and origin.netloc != host and origin.hostname not in self._proxy_hosts:
            message = f"cross-origin requests are not allowed; if {origin.hostname} is a proxy, add it to page_hosts"
            return _json_response(403, {"message": message, "definite": True})
        return await self._respond_to_call(path.removeprefix("/call/"), headers, body, client)

    async def _respond_to_call(self, name: str, headers: dict[str, str], body: bytes, client: str) -> Response:
        """Serve the API method ``name``, and convert its result or error to an HTTP response."""
        operation = self._find_operation(name)
        if operation is None:
            return text_response(404, "unknown API method")
        peer = self._peer(f"http:{client}", headers.get("authorization", ""))
        try:
            async with asyncio.timeout(RESPONSE_MAX_S):
                return Response(200, JSON, await self._call(operation, body, peer, local=LOCAL_READ in headers))
        except TimeoutError:
            message = "this node is overloaded, and did not finish the call in time. Try again, or use another node"
            return _error_response(outcome_unknown(message, "OVERLOADED"))
        except ApiError as error:
            return _error_response(error)
        except Exception:
            log.exception("%s failed", operation.method.full_name)
            return _error_response(problem(Problem.INTERNAL, "internal error; see the sidecar's log for details"))

    def _find_operation(self, name: str) -> Operation | None:
        """Return the unary operation "SERVICE.METHOD", or None. Streams are not served over HTTP."""
        service, _, method = name.partition(".")
        found = self._api.operations.get(method)
        if found is None or found.method.containing_service.name != service:
            return None
        return None if found.method.client_streaming or found.method.server_streaming else found

    def _peer(self, address: str, authorization: str) -> Peer:
        scheme, _, token = authorization.partition(" ")
        has_token = scheme.lower() == "bearer" and token.startswith(TOKEN_PREFIX)
        access = Access("a dashboard visitor without an access token", Role.VIEWER, self._tenant)
        return Peer(address, access, token=sha256(token.encode()).digest() if has_token else b"", tool="the dashboard")

    async def _call(self, operation: Operation, body: bytes, peer: Peer, *, local: bool) -> bytes:
        """Serve a JSON request and return the JSON response. With ``local``, a read does not wait for a majority."""
        # Imported here because most sidecars never serve a dashboard call.
        from google.protobuf.json_format import ParseDict

        try:
            fields = json.loads(body or b"{}")
            if not isinstance(fields, dict):
                raise ValueError("the body is not a JSON object")
            request = ParseDict(fields, GetMessageClass(operation.method.input_type)())
        except Exception as error:  # noqa: BLE001 - bad input makes protobuf raise many types, even SystemError
            raise problem(Problem.MALFORMED_MESSAGE, f"the request could not be read: {error}") from None

        if local and "consistency" in request.DESCRIPTOR.fields_by_name:
            ParseDict({"consistency": "CONSISTENCY_LOCAL"}, request)
        if not local:
            await self._api.admission.wait_for_token(peer)
        caller = self._api.admission.admit(operation, request, peer, CALL_MS)
        result = await serve_unary(operation, request, caller)
        if result.ByteSize() <= INLINE_BYTES_MAX and not isinstance(result, overview_pb2.GetOverviewResponse):
            return _encode(result)
        return await run_in_thread(lane_of(request, caller), lambda: self._encode_once(result))

    def _encode_once(self, result: Message) -> bytes:
        """Encode a response. The overview is large and shared by all open dashboards, so its encoding is kept."""
        for known, encoded in tuple(self._overviews):  # Another thread may add one.
            if result is known:
                return encoded
        encoded = _encode(result)
        if isinstance(result, overview_pb2.GetOverviewResponse):
            self._overviews.append((result, encoded))
        return encoded


def _encode(message: Message) -> bytes:
    from google.protobuf.json_format import MessageToDict

    # ``dumps`` is faster, but no other thread runs during it.
    fields = MessageToDict(message)
    is_large = message.ByteSize() > ITEM_BYTES_MAX
    return ("".join(json.JSONEncoder().iterencode(fields)) if is_large else json.dumps(fields)).encode()


def _error_response(error: ApiError) -> Response:
    fields = {"message": error.message, "code": error.code.name, "reason": error.reason}
    outcome = {"definite": error.row.definite, "final": is_final(error.reason)}
    return _json_response(STATUSES.get(error.code, 503), fields | outcome)


def _json_response(status: int, body: dict[str, Any]) -> Response:
    return Response(status, JSON, json.dumps(body).encode())
