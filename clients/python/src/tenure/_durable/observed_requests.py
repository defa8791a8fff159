"""The HTTP requests and the emails that one effect has sent, and what they show about its outcome.

Rules
  * The writes decide. Without a write, the reads do, because some services act on a GET.
  * A login and an export of telemetry are no writes. They are recognized narrowly, because they may be repeated.
  * A write with an unknown outcome is a doubt, unless a repeat of that same request has succeeded.
  * An email is a write from the command DATA on. One that the server rejects counts as no request, at whichever stage.
"""

from __future__ import annotations

import hashlib
import re
import smtplib  # Loading it here also has it observed if an effect is the first to import it.
from enum import Enum, auto

from tenure._base.runtime.host_process.requests import OnRequestEnd
from tenure._base.runtime.sent_requests import SentEmail, SentRequest
from tenure._durable.library_errors.error_outcomes import NOT_DONE, outcome_of, outcome_of_response
from tenure._jobs.library_errors.retry_after import status_of

__all__ = ["ObservedRequests"]

# A function that returns after one of these statuses has usually found that its work was done already.
ALREADY_DONE = (404, 409, 410)
GONE = (404, 410)
READING_METHODS = ("GET", "HEAD", "OPTIONS")
IDEMPOTENT_METHODS = ("PUT", "DELETE")

_AROUND_PATH = re.compile(r"^[^/]*//[^/]*|\?.*")
_TELEMETRY_PATH = re.compile(r"(/(v1|v0\.\d)/traces|/api/v2/spans|/api/\d+/envelope/?)$")
_LOGIN_PATH = re.compile(
    r"(/(oauth2?|connect|openid-connect)(/v[\d.]+)?/(access_?)?token"
    r"|^(/(api|auth|latest|v[\d.]+))*/(token|login|sign_?in|authenticate))/?$",
    re.IGNORECASE,
)
# The form of an OAuth grant, or of a request for temporary AWS credentials.
_LOGIN_FORM = re.compile(
    rb"(\w+=[^&\s]*&)*grant_type=(client_credentials|refresh_token|password|urn)|Action=AssumeRole"
)


class _Purpose(Enum):
    WRITE = auto()
    READ = auto()
    LOGIN = auto()
    TELEMETRY = auto()
    NONE = auto()  # a rejected email


def _purpose_of(sent: SentRequest) -> _Purpose:
    path = _AROUND_PATH.sub("", sent.url)
    if sent.method in READING_METHODS:
        return _Purpose.READ
    if _TELEMETRY_PATH.search(path) or sent.headers.get("user-agent", "").startswith("OTel-OTLP"):
        return _Purpose.TELEMETRY
    # Deleting a token is no login, although it may have the same path.
    if sent.method == "DELETE":
        return _Purpose.WRITE
    if _LOGIN_PATH.search(path) or _LOGIN_FORM.match(sent.body or b""):
        return _Purpose.LOGIN
    return _Purpose.WRITE


def _identify(sent: SentRequest) -> object:
    """Return a value that is equal for a request and its repeat."""
    # With such a method, a later request to the URL replaces the earlier one, whatever its body.
    if sent.url and sent.method in IDEMPOTENT_METHODS:
        return sent.method, sent.url
    if sent.body is None:
        return object()  # Without its body, no other request is known to be the same.
    return sent.method, sent.url, hashlib.sha256(sent.body).digest()


class _Request:
    def __init__(self, sent: SentRequest) -> None:
        self.purpose = _purpose_of(sent)
        self.identity = _identify(sent)
        self.is_idempotent = sent.method in IDEMPOTENT_METHODS or any("idempotency" in each for each in sent.headers)
        self.is_rejected = False
        self._method = sent.method
        self._status = 0  # 0 without a response

    def end(self, result: object) -> None:
        if isinstance(result, BaseException):
            self.is_rejected = outcome_of(result, retries_known=True, strict=True) == NOT_DONE
        else:
            self.is_rejected = outcome_of_response(result, strict=True) == NOT_DONE
            self._status = status_of(result) or 0

    @property
    def has_succeeded(self) -> bool:
        if self._method == "DELETE" and self._status in GONE:
            return True
        has_response = self._status > 0
        return has_response and self._status < 400 and not self.is_rejected

    @property
    def has_failed(self) -> bool:
        return not self.has_succeeded and self._status not in ALREADY_DONE


class _Email(_Request):
    def __init__(self, sent: SentEmail) -> None:
        super().__init__(sent)
        self.purpose = _Purpose.WRITE
        # An LMTP server replies once for each recipient, and smtplib reads only the first reply.
        self._has_unread_replies = sent.is_lmtp and len(sent.recipients) != 1

    def end(self, result: object) -> None:
        match result:
            case (int(code), _) if 200 <= code < 300:
                self._status = code
            case (int(code), _) if 400 <= code < 600 and not self._has_unread_replies:
                self.purpose = _Purpose.NONE
            case smtplib.SMTPDataError():  # The server has rejected the command, so the text was not sent.
                self.purpose = _Purpose.NONE


class ObservedRequests:
    def __init__(self) -> None:
        self._all: list[_Request] = []

    def add(self, sent: SentRequest) -> OnRequestEnd:
        request = _Email(sent) if isinstance(sent, SentEmail) else _Request(sent)
        self._all.append(request)
        return request.end

    @property
    def shows_tries(self) -> bool:
        """True if the library that does the work is observed, so that its earlier tries are known."""
        return bool(self._list_deciding())

    @property
    def may_have_acted(self) -> bool:
        return not all(each.is_rejected for each in self._list_deciding())

    @property
    def has_written(self) -> bool:
        return not all(each.is_rejected for each in self._list(_Purpose.WRITE))

    @property
    def has_only_reads(self) -> bool:
        return bool(self._list(_Purpose.READ)) and not self._list(_Purpose.WRITE)

    @property
    def has_only_failures(self) -> bool:
        """True if all deciding requests have failed, or all logins if the effect has got no further."""
        requests = self._list_deciding() or self._list(_Purpose.LOGIN)
        return bool(requests) and all(each.has_failed for each in requests)

    @property
    def has_unconfirmed_write(self) -> bool:
        """True if a write has an unknown outcome, and no repeat of it has succeeded."""
        unconfirmed: set[object] = set()
        for write in self._list(_Purpose.WRITE):
            if write.has_succeeded:
                unconfirmed.discard(write.identity)
            elif not write.is_rejected:
                unconfirmed.add(write.identity)
        return bool(unconfirmed)

    @property
    def may_have_written_twice(self) -> bool:
        """True if a write that is not idempotent had an unknown outcome, and was then repeated with success."""
        unknown = (each for each in self._list(_Purpose.WRITE) if not each.has_succeeded and not each.is_rejected)
        if all(each.is_idempotent for each in unknown):
            return False
        # If no write is left unconfirmed, a repeat of each unknown one has succeeded.
        return not self.has_unconfirmed_write

    def _list_deciding(self) -> list[_Request]:
        """Return the requests that decide the outcome: the writes, or the reads if there is no write."""
        return self._list(_Purpose.WRITE) or self._list(_Purpose.READ)

    def _list(self, purpose: _Purpose) -> list[_Request]:
        return [each for each in self._all if each.purpose is purpose]
