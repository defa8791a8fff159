"""The agent under test. For each customer it asks a model for a draft, and sends the draft as an email.

It is written as a user would write it. It uses the standard library, saves no checkpoints, and knows
nothing of the faults. With EMAILS_RELEASE=2 it is the next release of the same program, which rewords its emails.
"""

from __future__ import annotations

import argparse
import functools
import json
import logging
import os
import smtplib
import urllib.request
from email.message import EmailMessage
from typing import Any

import tenure

JOB = "newsletter"
TIMEOUT_S = 1.0
TTL_MS = 2_000
# Customers in this domain get their email by SMTP. All others get it through the mail server's HTTP API.
SMTP_DOMAIN = "example.org"
# The second release puts these around the text of each email.
GREETING = "Hello! "
SIGNATURE = " Yours, the team"

log = logging.getLogger("newsletter")
http = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@tenure.resource
class Mailer:
    """The calls to the model server and the mail server. The TypeScript agents use the same names for them."""

    def __init__(self, options: argparse.Namespace, timeout_s: float) -> None:
        self._options = options
        self._timeout_s = timeout_s

    @tenure.step(name="draft")
    def draft(self, customer: str) -> str:
        return str(self._post(self._options.model_port, {"customer": customer})["text"])

    @tenure.effect(name="email", key="to", varies=("text", "signature"), one_write=True)
    def send(self, to: str, text: str, signature: str = "") -> None:
        self._deliver(to, text + signature)

    @tenure.effect(one_write=True)  # Without a key, a reworded announcement is held for review.
    def announce(self, to: str, text: str) -> None:
        self._deliver(to, text)

    def _deliver(self, to: str, text: str) -> None:
        if not to.endswith(SMTP_DOMAIN):
            self._post(self._options.api_port, {"to": to, "text": text})
            return
        message = EmailMessage()
        message["From"] = "news@example.com"
        message["To"] = to
        message["Subject"] = "News"
        message.set_content(text)
        with smtplib.SMTP("127.0.0.1", self._options.smtp_port, self._options.name, self._timeout_s) as server:
            server.send_message(message)

    def _post(self, port: int, body: dict[str, str]) -> Any:
        headers = {"Content-Type": "application/json", "User-Agent": self._options.name}
        request = urllib.request.Request(f"http://127.0.0.1:{port}/", json.dumps(body).encode(), headers)
        with http.open(request, timeout=self._timeout_s) as response:
            return json.load(response)


class Newsletter:
    def __init__(self, options: argparse.Namespace) -> None:
        mailer = Mailer(options, TIMEOUT_S)
        self._editor = options.editor
        self._announce = mailer.announce
        self._draft = _undecorated(mailer.draft) if options.without == "step" else mailer.draft
        self._send = _undecorated(mailer.send) if options.without == "effect" else mailer.send
        self._reworded = os.environ.get("EMAILS_RELEASE") == "2"

    def handle(self, run: tenure.SyncRun) -> None:
        if self._editor:
            self._announce(self._editor, "The newsletter is on its way" if self._reworded else "Sending the newsletter")
        failures = 0
        for customer in run.json():
            try:
                self._serve(customer)
            except tenure.RecordUnknown:
                log.warning("the email to %s is in doubt", customer)
            except OSError as error:  # the base class of the errors of urllib and smtplib
                log.warning("%s failed: %r", customer, error)
                failures += 1
        if failures:
            raise RuntimeError(f"{failures} customers failed")

    def _serve(self, customer: str) -> None:
        text = self._draft(customer)
        log.info("drafted: %s", text)
        if self._reworded:
            self._send(customer, GREETING + text, SIGNATURE)
        else:
            self._send(customer, text)


def _undecorated(method: Any) -> Any:
    return functools.partial(method.__wrapped__, method.__self__)


def parse_options() -> argparse.Namespace:
    """Parse the command line, and set up logging."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", required=True)
    parser.add_argument("--editor", help="address that is notified before the first newsletter")
    parser.add_argument("--without", choices=("effect", "step"))
    for server in ("model", "smtp", "api"):
        parser.add_argument(f"--{server}-port", type=int, required=True)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    agent = tenure.Agent(options.name, ttl_ms=TTL_MS)
    agent.job(JOB)(Newsletter(options).handle)
    agent.run(finish_timeout=0.1)


if __name__ == "__main__":
    main()
