"""An email through smtplib is a write of its effect. The server counts what it has accepted."""

import asyncio
import contextlib
import os
import smtplib
import ssl
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from email.message import EmailMessage

import pytest
import tenure
import tenure.providers
from tenure import testing

from tests.client.failing_servers import PATIENCE, Http, Smtp, serving

HOST = "127.0.0.1"


class Counting(Smtp):
    def reply(self, stage, usual):
        is_rejected = self.stage in ("data", "message") and self.action.isdigit()
        if stage == "message" and not is_rejected:
            self.server.delivered += 1
        is_connected = super().reply(stage, usual)
        if stage == "data" and self.stage == "data":
            raise ConnectionAbortedError
        return is_connected


@contextlib.contextmanager
def mail_server(*script, tls=None):
    with serving(Counting, *script or ["ok"], tls=tls) as server:
        server.delivered = 0
        yield server


@pytest.fixture
def notify():
    """A request that gets a 429."""

    def post():
        try:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(server.url, b"", PATIENCE)
        except urllib.error.HTTPError as error:
            error.close()
            raise

    with serving(Http, "429") as server:
        yield post


def state_of(function, **options):
    async def handler(run):
        await tenure.effect(function, one_write=True, **options)()

    return asyncio.run(testing.run(handler, attempts=3)).state


def sendmail(port, to=("ann@shop.test",), kind=smtplib.SMTP, **options):
    with kind(HOST, port, "shop.test", timeout=PATIENCE, **options) as smtp:
        smtp.sendmail("shop@shop.test", to, "Hello")


def send_message(port):
    with smtplib.SMTP(HOST, port, "shop.test") as smtp:
        smtp.send_message(EmailMessage(), "shop@shop.test", "ann@shop.test")


def data(port):
    with smtplib.SMTP(HOST, port, "shop.test") as smtp:
        smtp.mail(sender="shop@shop.test")
        smtp.rcpt(recip="ann@shop.test")
        smtp.data(msg="Hello")


def lmtp(port):
    sendmail(port, kind=smtplib.LMTP)


def partly_refused(port):
    sendmail(port, ["nobody@shop.test", "ann@shop.test"])


def in_pool(port):
    with ThreadPoolExecutor() as pool:
        pool.submit(sendmail, port).result()


def in_plain_thread(port):
    thread = threading.Thread(target=sendmail, args=(port,))
    thread.start()
    thread.join()


@pytest.mark.parametrize("send", [sendmail, send_message, data, lmtp, partly_refused, in_pool, in_plain_thread])
@pytest.mark.parametrize("state", ["held", "succeeded"])
def test_delivered_email_is_sent_once(send, state, notify):
    async def welcome():
        await asyncio.to_thread(send, mail.port)
        if state == "held":
            notify()

    with mail_server() as mail:
        assert (state_of(welcome), mail.delivered) == (state, 1)


def test_email_over_tls_is_a_write(notify, tmp_path):
    pem = tmp_path / "server.pem"
    command = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=mail -addext subjectAltName=IP:{HOST}"
    subprocess.run([*command.split(), "-keyout", pem, "-out", pem], check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)

    async def welcome():
        sendmail(mail.port, kind=smtplib.SMTP_SSL, context=ssl.create_default_context(cafile=pem))
        notify()

    with mail_server(tls=tls) as mail:
        assert (state_of(welcome), mail.delivered) == ("held", 1)


@pytest.mark.parametrize("rejection", ["greeting 421", "mail 451", "rcpt 450", "data 451", "message 451"])
@pytest.mark.parametrize("is_second", [False, True])
def test_rejection_is_retried_only_before_a_delivery(rejection, is_second):
    async def welcome():
        sendmail(mail.port)
        sendmail(mail.port)

    with mail_server(*["ok"] * is_second, rejection, "ok") as mail:
        # The error for refused recipients does not show that nothing was sent.
        is_held = is_second or rejection == "rcpt 450"
        assert (state_of(welcome), mail.delivered) == (("held", int(is_second)) if is_held else ("succeeded", 2))


@pytest.mark.parametrize(("names", "state"), [(["ann", "nobody"], "succeeded"), (["ann", "bob"], "held")])
def test_lmtp_rejection_covers_one_recipient(names, state):
    async def welcome():
        sendmail(mail.port, [f"{name}@shop.test" for name in names], smtplib.LMTP)

    with mail_server("message 451", "ok") as mail:
        assert state_of(welcome) == state


@pytest.mark.parametrize(
    ("fault", "names", "state"),
    [
        ("message close", ["ann"], "held"),
        ("message garbage", ["ann"], "held"),
        ("message close", ["ann", "bob"], "held"),
        ("message close", ["ann", "ann"], "held"),
        ("message 550", ["ann"], "succeeded"),
        ("quit 421", ["ann"], "succeeded"),
    ],
)
def test_swallowed_error_holds_if_delivery_is_unknown(fault, names, state, caplog):
    async def welcome():
        for name in names:
            with contextlib.suppress(OSError):
                sendmail(mail.port, f"{name}@shop.test")

    with mail_server(fault, "ok") as mail:
        assert (state_of(welcome), mail.requests) == (state, len(names))
    assert ("may have happened twice" in caplog.text) == (names == ["ann", "ann"])


def test_deferral_after_an_email_is_held(notify):
    async def welcome():
        sendmail(mail.port)
        with tenure.providers.patient:
            notify()

    with mail_server() as mail:
        assert (state_of(welcome), mail.delivered) == ("held", 1)


def test_rejection_before_a_pools_email_is_held(notify):
    has_failed = threading.Event()

    @tenure.effect(one_write=True)
    def welcome():
        has_failed.clear()
        pool.submit(lambda: has_failed.wait(PATIENCE) and sendmail(mail.port))
        notify()

    def handler(run):
        try:
            welcome()
        finally:
            has_failed.set()

    with mail_server() as mail, ThreadPoolExecutor() as pool:
        assert (testing.run(handler, attempts=3).state, mail.delivered) == ("held", 1)


def test_email_of_an_older_thread_is_unrelated(notify):
    has_begun = threading.Event()

    async def post():
        has_begun.set()
        view.join()
        notify()

    with mail_server() as mail:
        view = threading.Thread(target=lambda: has_begun.wait(PATIENCE) and sendmail(mail.port))
        view.start()
        assert state_of(post, varies="view") == "retrying"
        assert mail.delivered == 1


PROGRAM = """
import sys, tenure
from tenure import testing

@tenure.effect(one_write=True)
def welcome():
    from django.conf import settings
    from django.core import mail

    if not settings.configured:
        settings.configure(EMAIL_HOST="127.0.0.1", EMAIL_PORT=int(sys.argv[1]))
    mail.DNS_NAME._fqdn = "shop.test"
    for to in ("ann@shop.test", "nobody@shop.test"):
        mail.send_mail("Welcome", "Hello", "shop@shop.test", [to])

print(testing.run(lambda run: welcome(), attempts=3).state)
"""


@pytest.mark.parametrize("disabled", ["", "requests", "all"])
def test_django_imported_late_is_always_observed(disabled):
    environment = os.environ | {"TENURE_DISABLE_PATCHES": disabled}
    with mail_server() as mail:
        state = subprocess.check_output([sys.executable, "-c", PROGRAM, str(mail.port)], env=environment, text=True)
    assert (state, mail.delivered) == ("held\n", 1)
