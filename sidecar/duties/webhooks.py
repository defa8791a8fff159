"""Sends webhooks, only to the URLs that this sidecar's ``hooks_allowed`` setting permits."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

from sidecar.consensus.ports import Clock
from sidecar.core.extensions.notifications.receivers import Receiver, receiver_of
from sidecar.duties.http_client import HttpClient, HttpError
from sidecar.duties.proxies import find_proxy
from sidecar.duties.webhook_keys import authorization_for, keys_for, read_keys, sign
from sidecar.duties.webhook_responses import Attempt as Attempt
from sidecar.duties.webhook_responses import interpret
from sidecar.duties.webhook_urls import check_allowed


@dataclass(frozen=True)
class Message:
    """A JSON body for one URL. The URL's fragment is never sent."""

    id: str
    url: str
    body: bytes
    signed: bool
    follow_up: bytes = b""  # a second body, which is sent once the first is accepted


def why_not_sent(url: str, allowed: Sequence[str], key_file: Path | None) -> str:
    """Return the reason why a sidecar with these settings sends nothing to a URL, or "" if it does."""
    if why := check_allowed(url, allowed):
        return why
    if receiver_of(url) is Receiver.GENERIC:  # Only the generic format needs a signing key.
        try:
            keys_for(key_file, url)
        except ValueError as error:
            return str(error)
    return ""


class Webhooks:
    """Sends each webhook in its own task, so that nothing else waits for the response."""

    def __init__(
        self, allowed: Sequence[str], key_file: Path | None, clock: Clock, environment: Mapping[str, str] = os.environ
    ) -> None:
        self._allowed = allowed
        self._key_file = key_file
        self._clock = clock
        self._environment = environment
        self._tasks: set[asyncio.Task[Attempt]] = set()
        self._client = HttpClient()

    def send(self, message: Message, done: Callable[[Attempt], None]) -> None:
        task = asyncio.create_task(self.attempt(message))
        self._tasks.add(task)

        def on_finished(_: asyncio.Task[Attempt]) -> None:
            self._tasks.discard(task)
            if task.cancelled():
                return
            error = task.exception()
            if error is None:
                done(task.result())
            else:  # Report only the error's type, because its text may contain the secret URL.
                done(Attempt(f"internal error: {type(error).__name__}"))

        task.add_done_callback(on_finished)

    def warnings(self) -> list[str]:
        """Return warnings for the operator if the signing keys or the proxy are unusable."""
        found = []
        try:
            if self._allowed and self._key_file is not None:
                read_keys(self._key_file)
        except ValueError as error:
            found.append(f"no signed webhooks are sent, and others go without credentials: {error}")
        try:
            for entry in self._allowed:
                find_proxy(urlsplit(entry), self._environment)
        except ValueError as error:
            found.append(f"no webhooks are sent through the proxy: {error}")
        return found

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def attempt(self, message: Message) -> Attempt:
        """Make one delivery attempt and wait for its result."""
        if why_not := check_allowed(message.url, self._allowed):
            return Attempt(f"not sent: {why_not}")
        url = urlsplit(message.url)
        try:
            headers = self._headers(message)
            proxy = find_proxy(url, self._environment)
        except ValueError as error:
            return Attempt(f"not sent: {error}")
        try:
            response = await self._client.post(url, headers, message.body, proxy)
        except HttpError as error:
            return Attempt(str(error), in_doubt=error.was_sent)

        result = interpret(response, self._clock.wall_ms())
        # If the hooks_key file is unusable, the message was sent without credentials. Name that as the likely cause.
        if response.status in (401, 403):
            try:
                authorization_for(self._key_file, message.url)
            except ValueError as error:
                result = replace(result, error=f"the answer was {response.status}, and {error}")
        if message.follow_up and not result.error:
            return await self.attempt(replace(message, body=message.follow_up, follow_up=b""))
        # A receiver's response may repeat the credentials.
        return replace(result, excerpt="") if "Authorization" in dict(headers) else result

    def _headers(self, message: Message) -> list[tuple[str, str]]:
        headers = [("User-Agent", "tenure"), ("Content-Type", "application/json"), ("Webhook-Id", message.id)]
        # The file is read for each message, so that it can change without a restart. A broken file must not silence
        # the receivers that need nothing from it.
        with suppress(ValueError):
            if authorization := authorization_for(self._key_file, message.url):
                headers.append(("Authorization", authorization))
        if not message.signed:
            return headers
        at_s = self._clock.wall_ms() // 1_000
        signature = sign(keys_for(self._key_file, message.url), message.id, at_s, message.body)
        return [*headers, ("Webhook-Timestamp", str(at_s)), ("Webhook-Signature", signature)]
