"""A stand-in for OpenAI's Batch API on loopback, which keeps its own bill. It also receives the night's report.

A batch is validated, and fails if it is invalid or the queue is full. Otherwise it completes, is cancelled, or expires
after 24 of the stand-in's hours.
Its finished requests are billed and go into the output file, in any order. All others go into the error file.
"""

import base64
import hashlib
import hmac
import json
import math
import random
import secrets
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from email.parser import BytesParser
from email.policy import HTTP
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]
Answer = tuple[int, Json | bytes]

USD_PER_TOKEN = 0.065 / 1_000_000
WINDOW_H = 24
CANCELLING_H = 1 / 6
ENDED = ("completed", "failed", "expired", "cancelled")


@dataclass
class Batch:
    shown: Json  # what the API returns
    requests: list[Json]
    created_h: float
    needs_h: float
    is_valid: bool
    validating_h: float = 0.1
    cancelled_h: float | None = None


def error(status: int, message: str) -> Answer:
    return status, {"error": {"message": message, "type": "server_error" if status >= 500 else "invalid_request_error"}}


class Provider:
    """The provider's state. ``hours`` is its clock. Tests change the attributes, and override `answer`."""

    def __init__(self, hours: Callable[[], float], webhook_url: str = "", seed: int = 0) -> None:
        self.hours = hours
        self.webhook_url = webhook_url
        self.webhook_secret = f"whsec_{base64.b64encode(secrets.token_bytes(24)).decode()}"
        self.bytes_per_token = 4
        self.queued_tokens_max = math.inf
        self.failing_polls = 0.01
        self.failed_polls = 0
        self.bill_usd = 0.0
        self.files: dict[str, bytes] = {}
        self.downloaded: set[str] = set()
        self.batches: dict[str, Batch] = {}
        self.reports: list[Json] = []
        self.lock = threading.RLock()
        self._seed = seed
        self._polls = random.Random(seed)

    def answer(self, method: str, target: str, headers: Any, body: bytes) -> Answer:
        url = urlsplit(target)
        with self.lock:
            self.advance()
            match method, url.path.strip("/").split("/"):
                case "POST", ["v1", "files"]:
                    return self._upload(headers["content-type"], body)
                case "GET", ["v1", "files", file, "content"] if file in self.files:
                    self.downloaded.add(file)
                    return 200, self.files[file]
                case "POST", ["v1", "batches"]:
                    return self._create(json.loads(body))
                case "GET", ["v1", "batches"]:
                    return self._list(dict(parse_qsl(url.query)))
                case "GET", ["v1", "batches", batch] if batch in self.batches:
                    return self._poll(self.batches[batch])
                case "POST", ["v1", "batches", batch, "cancel"] if batch in self.batches:
                    return self._cancel(self.batches[batch])
                case "POST", ["reports"]:
                    self.reports.append(json.loads(body))
                    return 200, {}
        return error(404, f"There is nothing at {method} {url.path}.")

    def _store(self, content: bytes) -> str:
        file = f"file-{len(self.files):08}"
        self.files[file] = content
        return file

    def _upload(self, content_type: str, body: bytes) -> Answer:
        form: Any = BytesParser(policy=HTTP).parsebytes(f"Content-Type: {content_type}\r\n\r\n".encode() + body)
        for field in form.iter_parts():
            if name := field.get_filename():
                content = field.get_payload(decode=True)
                file = {"id": self._store(content), "object": "file", "bytes": len(content), "filename": name}
                return 200, {**file, "purpose": "batch", "status": "processed", "created_at": int(time.time())}
        return error(400, "The form has no file.")

    def _create(self, order: Json) -> Answer:
        """Start a batch. As at OpenAI, a repeated request buys another one."""
        if order.get("input_file_id") not in self.files or order.get("completion_window") != "24h":
            return error(400, "A batch needs an uploaded file, and the completion window 24h.")
        requests = [json.loads(line) for line in self.files[order["input_file_id"]].splitlines()]
        now = int(time.time())
        shown = {"metadata": None, **order, "id": f"batch_{len(self.batches):08}", "object": "batch"}
        shown |= {"status": "validating", "created_at": now, "expires_at": now + WINDOW_H * 3600}
        shown |= {"output_file_id": None, "error_file_id": None, "errors": None}
        shown["request_counts"] = {"total": 0, "completed": 0, "failed": 0}
        chance = random.Random(f"{self._seed} {shown['id']}")
        has_unique_ids = len({each["custom_id"] for each in requests}) == len(requests)
        is_valid = chance.random() > 0.04 and has_unique_ids and bool(requests)
        self.batches[shown["id"]] = Batch(shown, requests, self.hours(), chance.uniform(1, 27), is_valid)
        return 200, dict(shown)

    def _list(self, query: dict[str, str]) -> Answer:
        ids = list(reversed(self.batches))
        limit = int(query.get("limit", 20))
        if not 1 <= limit <= 100 or ("after" in query and query["after"] not in ids):
            return error(400, "The limit must be from 1 to 100, and the cursor must be a batch's ID.")
        rest = ids[ids.index(query["after"]) + 1 :] if "after" in query else ids
        page = rest[:limit]
        ends = {"first_id": page[0], "last_id": page[-1]} if page else {}
        data = [dict(self.batches[each].shown) for each in page]
        return 200, {"object": "list", "data": data, "has_more": len(rest) > limit, **ends}

    def _poll(self, batch: Batch) -> Answer:
        if self._polls.random() < self.failing_polls:
            self.failed_polls += 1
            return 502, b"Bad gateway"
        return 200, dict(batch.shown)

    def _cancel(self, batch: Batch) -> Answer:
        if batch.shown["status"] in ENDED:
            return error(409, "The batch has ended.")
        if batch.cancelled_h is None:
            batch.cancelled_h = self.hours()
            self._enter(batch, "cancelling")
        return 200, dict(batch.shown)

    def advance(self) -> None:
        """Bring every batch up to the clock."""
        with self.lock:
            now_h = self.hours()
            for batch in self.batches.values():
                if batch.shown["status"] not in ENDED:
                    self._advance(batch, now_h)

    def _advance(self, batch: Batch, now_h: float) -> None:
        age_h = now_h - batch.created_h
        if batch.cancelled_h is not None:
            if now_h >= batch.cancelled_h + CANCELLING_H:
                self._finish(batch, "cancelled", (batch.cancelled_h - batch.created_h) / batch.needs_h)
        elif age_h < batch.validating_h:
            return
        elif not batch.is_valid:
            self._fail(batch, "invalid_request", "The input file was rejected.")
        elif batch.shown["status"] == "validating" and not self._fits_queue(batch):
            self._fail(batch, "token_limit_exceeded", "The queue is full. Try again when some batches have ended.")
        elif age_h >= min(batch.needs_h, WINDOW_H):
            self._finish(batch, "completed" if batch.needs_h <= WINDOW_H else "expired", WINDOW_H / batch.needs_h)
        else:
            batch.shown["request_counts"] = {"total": len(batch.requests), "completed": 0, "failed": 0}
            self._enter(batch, "finalizing" if age_h > batch.needs_h - 0.1 else "in_progress")

    def _fits_queue(self, batch: Batch) -> bool:
        queued = [each for each in self.batches.values() if each.shown["status"] not in ("validating", *ENDED)]
        size = sum(len(request["body"]["input"].encode()) for each in (*queued, batch) for request in each.requests)
        return size // self.bytes_per_token <= self.queued_tokens_max

    def _fail(self, batch: Batch, code: str, message: str) -> None:
        batch.shown["errors"] = {"object": "list", "data": [{"code": code, "message": message}]}
        self._enter(batch, "failed")

    def _finish(self, batch: Batch, status: str, share: float) -> None:
        """End a batch that has got through this share of its requests."""
        chance = random.Random(f"{self._seed} {batch.shown['id']} requests")
        output: list[Json] = []
        errors: list[Json] = []
        for place, request in enumerate(chance.sample(batch.requests, len(batch.requests))):
            line = {"id": f"batch_req_{place}", "custom_id": request["custom_id"], "response": None, "error": None}
            if place >= share * len(batch.requests):
                errors.append({**line, "error": {"code": f"batch_{status}", "message": "The request did not run."}})
            elif chance.random() < 0.01:
                errors.append({**line, "response": {"status_code": 500, "body": error(500, "The model failed.")[1]}})
            else:
                output.append({**line, "response": {"status_code": 200, "body": self._embed(request["body"])}})
        for field, lines in (("output_file_id", output), ("error_file_id", errors)):
            if lines:
                batch.shown[field] = self._store("".join(json.dumps(each) + "\n" for each in lines).encode())
        batch.shown["request_counts"] = {"total": len(batch.requests), "completed": len(output), "failed": len(errors)}
        self._enter(batch, status)

    def _embed(self, request: Json) -> Json:
        text = request["input"].encode()
        tokens = len(text) // self.bytes_per_token
        self.bill_usd += tokens * USD_PER_TOKEN
        data = [{"object": "embedding", "index": 0, "embedding": embedding_of(request["input"])}]
        usage = {"prompt_tokens": tokens, "total_tokens": tokens}
        return {"object": "list", "model": request["model"], "data": data, "usage": usage}

    def _enter(self, batch: Batch, status: str) -> None:
        batch.shown["status"] = status
        batch.shown.setdefault(f"{status}_at", int(time.time()))
        if status in ENDED and self.webhook_url:
            threading.Thread(target=self.notify, args=(batch.shown["id"], status), daemon=True).start()

    def notify(self, batch: str, status: str) -> None:
        """Deliver an event unreliably: one in ten is lost, and one in ten arrives twice."""
        (copies,) = random.Random(f"{self._seed} {batch} events").choices((0, 1, 2), (1, 8, 1))
        for _ in range(copies):
            with suppress(OSError):
                self.send_event(batch, status)

    def send_event(self, batch: str, status: str) -> None:
        """Call the webhook with a signed event. Raise OSError unless it succeeds."""
        now = int(time.time())
        event = {"id": f"evt_{batch}", "object": "event", "type": f"batch.{status}", "data": {"id": batch}}
        body = json.dumps({**event, "created_at": now})
        key = base64.b64decode(self.webhook_secret.removeprefix("whsec_"))
        signature = base64.b64encode(hmac.digest(key, f"wh_{batch}.{now}.{body}".encode(), "sha256")).decode()
        headers = {"webhook-id": f"wh_{batch}", "webhook-timestamp": str(now), "webhook-signature": f"v1,{signature}"}
        request = urllib.request.Request(
            self.webhook_url, body.encode(), {**headers, "content-type": "application/json"}
        )
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).close()


def embedding_of(text: str) -> list[float]:
    return [byte / 256 for byte in hashlib.sha256(text.encode()).digest()[:8]]


@contextmanager
def serving(provider: Provider) -> Iterator[dict[str, str]]:
    """Serve on a free port, and yield the environment variables that point the example there."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            size = int(self.headers.get("content-length", 0))
            body = self.rfile.read(size)
            if len(body) < size:  # The caller has died.
                return
            status, answer = provider.answer(self.command, self.path, self.headers, body)
            content = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
            with suppress(ConnectionError):
                self.send_response(status)
                self.send_header("content-type", "text/plain" if answer is content else "application/json")
                self.send_header("content-length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

        do_POST = do_GET

        def log_message(self, format: str, *args: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

        def service_actions(self) -> None:
            provider.advance()

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield {
                "PROVIDER_URL": f"{url}/v1",
                "PROVIDER_KEY": "none",
                "WEBHOOK_SECRET": provider.webhook_secret,
                "REPORT_URL": f"{url}/reports",
                "no_proxy": "127.0.0.1",
            }
        finally:
            server.shutdown()
