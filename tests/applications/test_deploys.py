"""A deploy arrives during a run's first email. The handlers have failure paths that it must not trigger."""

import subprocess
import uuid

import psycopg
import pytest
import tenure

APPLICATION = """
import asyncio, json, logging, os, pathlib, sys, urllib.request
import psycopg, tenure

logging.basicConfig(level=logging.INFO)
job, handler, url, options = sys.argv[1:]
INVOICES = (1, 2, 3)

def post(path, body):
    urllib.request.urlopen(os.environ["RECEIVER"] + path, str(body).encode()).close()

@tenure.effect
def mail(invoice):
    post("/mail", invoice)

@tenure.effect
async def mail_async(invoice):
    await asyncio.to_thread(post, "/mail", invoice)

@tenure.effect
def book_and_commit(invoice):
    with psycopg.connect(url) as connection:
        connection.execute("insert into bookings values (%s)", [invoice])

@tenure.step
def render(invoice):
    pathlib.Path(f"{invoice}.txt").write_text(str(invoice))
    return f"{invoice}.txt"

@tenure.effect
def upload(name):
    book_and_commit(int(pathlib.Path(name).read_text()))

async def gathering(run):
    lock = asyncio.Lock()

    async def one(invoice):
        async with lock:
            await mail_async(invoice)
        await asyncio.to_thread(book_and_commit, invoice)

    for invoice, result in zip(INVOICES, await asyncio.gather(*map(one, INVOICES), return_exceptions=True)):
        if isinstance(result, BaseException):
            post("/failed", invoice)

def temporary_file(run):
    for invoice in INVOICES:
        name = render(invoice)
        try:
            mail(invoice)
            upload(name)
        finally:
            pathlib.Path(name).unlink(missing_ok=True)

def committing(run):
    for invoice in INVOICES:
        book_and_commit(invoice)
        mail(invoice)

agent = tenure.Agent("billing")
agent.job(job)(globals()[handler])
agent.run(**json.loads(options))
"""


@pytest.mark.parametrize(
    ("handler", "is_handed_over"),
    [("gathering", False), ("temporary_file", False), ("gathering", True), ("committing", True)],
)
def test_deploy_books_and_mails_each_invoice_once(address, database, replicas, receiver, handler, is_handed_over):
    job = uuid.uuid4().hex
    command = ("billing.py", job, handler, database, '{"finish_timeout": 15}' if is_handed_over else "{}")
    replicas.write("billing.py", APPLICATION)
    with psycopg.connect(database, autocommit=True) as connection, tenure.connect_sync(address) as client:
        connection.execute("create table bookings (invoice int)")
        client.apply_job(job, schedule="manual", owner="billing", runbook_url="https://wiki.example", attempts_max=1)
        occurrence = client.trigger_job(job)
        receiver.block("/mail")
        old = replicas.python(*command)
        receiver.wait_for("/mail")
        old.terminate()
        old.wait_for("stopping")
        receiver.release("/mail")
        assert old.wait() == 0
        assert ("is handed over before" in old.output) == is_handed_over
        if is_handed_over:
            replicas.python(*command)
        client.wait_for_result(occurrence, timeout=60)
        assert sorted(connection.execute("select * from bookings")) == [(1,), (2,), (3,)]
    assert receiver.requests == [("/mail", invoice) for invoice in "123"]
    assert "database transaction" not in old.output
    explanation = subprocess.check_output(["tenure", "explain", job, "--address", address], text=True, timeout=60)
    assert "does not restore" not in explanation
