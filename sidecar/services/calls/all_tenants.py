"""Listing across tenants. A list request with an empty tenant covers every tenant that the caller may see."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import Any

import msgspec
from google.protobuf.message import Message

from sidecar.services.calls import fields
from sidecar.services.calls.caller import Answer, Caller, allows_empty_tenant
from sidecar.services.calls.errors import ApiError
from sidecar.services.calls.pages import (
    ITEM_BYTES_MAX,
    SIZE_DEFAULT,
    decode_page_token,
    encode_page_token,
    invalid_token,
)

Listing = Callable[[Any, Any, Caller, Answer], None]


def list_across_tenants(field: str) -> Callable[[Listing], Listing]:
    """Extend a single-tenant list operation so that an empty tenant lists all tenants, one after another.

    ``field`` is the response field that holds the items.
    """

    def decorate(list_page: Listing) -> Listing:
        @functools.wraps(list_page)
        def serve(self: Any, request: Any, caller: Caller, answer: Answer) -> None:
            if caller.tenant:
                list_page(self, request, caller, answer)
                return
            if not caller.tenants:  # The caller is confined to a tenant that this node lacks, which this reports.
                fields.tenant(caller.peer.access.tenant, caller.tenants)
            _TenantPager(functools.partial(list_page, self), field, request, caller, answer).query_tenant()

        return allows_empty_tenant(serve)

    return decorate


class _TenantPager:
    """Fills one page of a multi-tenant list by calling the single-tenant operation for each tenant in turn.

    The page token holds the next tenant's name and the page token within that tenant.
    """

    def __init__(
        self, list_page: Callable[..., None], field: str, request: Any, caller: Caller, answer: Answer
    ) -> None:
        self._list_page = list_page
        self._field = field
        self._caller = caller
        self._answer = answer
        self._request = request
        self._size = request.page_size or SIZE_DEFAULT
        self._scope = (field,)
        position = decode_page_token(request.page_token, self._scope) if request.page_token else ""
        tenant, _, self._tenant_page_token = position.partition("\n")
        if tenant and tenant not in caller.tenants:
            raise invalid_token(request.page_token)
        self._tenants = [each for each in sorted(caller.tenants) if each >= tenant]  # those still to list
        self._response: Any = None  # the response so far

    def query_tenant(self) -> None:
        """Request as many of the current tenant's items as still fit on the page."""
        request = type(self._request)()
        request.CopyFrom(self._request)
        request.tenant = self._tenants[0]
        request.page_token = self._tenant_page_token
        items_so_far = 0 if self._response is None else len(getattr(self._response, self._field))
        request.page_size = self._size - items_so_far
        caller = msgspec.structs.replace(self._caller, tenant=request.tenant, tenants=(request.tenant,))
        self._list_page(request, caller, self._on_page)

    def _on_page(self, page: Message | ApiError) -> None:
        """Add one tenant's items. Query the next tenant if this one is finished and space is left, or respond."""
        if isinstance(page, ApiError):
            self._answer(page)
            return
        if self._response is None:
            self._response = page
        else:
            self._response.MergeFrom(page)
        found = self._response
        self._tenant_page_token = getattr(page, "next_page_token")  # noqa: B009  every list has one
        is_tenant_finished = not self._tenant_page_token
        if is_tenant_finished:
            self._tenants.pop(0)
            if self._tenants and self._has_space(found):
                # Yield to the event loop between tenants. Local reads respond at once, and would otherwise block it.
                asyncio.get_running_loop().call_soon(self.query_tenant)
                return
        found.next_page_token = self._next_page_token()
        self._answer(found)

    def _has_space(self, response: Message) -> bool:
        return len(getattr(response, self._field)) < self._size and response.ByteSize() < ITEM_BYTES_MAX

    def _next_page_token(self) -> str:
        """Encode the next tenant with that tenant's own page token. Return "" after the last tenant."""
        if not self._tenants:
            return ""
        return encode_page_token(self._scope, f"{self._tenants[0]}\n{self._tenant_page_token}")
