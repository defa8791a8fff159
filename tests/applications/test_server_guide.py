"""The code of the guide for Django and Flask, in real servers."""

import asyncio
import os
import re
import signal
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import psycopg
import pytest
import tenure
from tenure import testing

from tests.applications.replicas import TIMEOUT_S
from tests.docs.page import Part, block
from tests.docs.reader import ROOT, Reader
from tests.support.waiting import wait_until

GUNICORN = block("guide/django-and-flask.md", "# gunicorn.conf.py")
DJANGO = {
    "shop/__init__.py": "",
    "shop/models.py": block("guide/django-and-flask.md", "# shop/models.py"),
    "shop/jobs.py": block("guide/django-and-flask.md", "values_list")
    + "\n"
    + block("guide/django-and-flask.md", "archiver"),
    "shop/management/commands/serve_jobs.py": block("guide/django-and-flask.md", "BaseCommand"),
    "shop/views.py": block("guide/django-and-flask.md", "# shop/views.py"),
    "shop/tests.py": block("guide/django-and-flask.md", "# shop/tests.py"),
    "manage.py": "from django.core.management import execute_from_command_line; execute_from_command_line()",
    "wsgi.py": "from django.core.wsgi import get_wsgi_application; application = get_wsgi_application()",
    "urls.py": """
        from django.urls import path
        from shop.views import place_order

        urlpatterns = [path("orders", place_order)]
    """,
    "settings.py": """
        import os
        from psycopg.conninfo import conninfo_to_dict

        SECRET_KEY = "test"
        ALLOWED_HOSTS = ["127.0.0.1"]
        ROOT_URLCONF = "urls"
        INSTALLED_APPS = ["shop"]
        EMAIL_BACKEND = "mailer.Backend"
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
        if url := conninfo_to_dict(os.environ["DATABASE_URL"]):
            DATABASES["default"] = dict(
                ENGINE="django.db.backends.postgresql", NAME=url["dbname"], USER=url["user"], HOST=url["host"],
                CONN_HEALTH_CHECKS=True, OPTIONS={"pool": {"min_size": 1, "max_size": 3}},
            )
    """,
    "mailer.py": """
        import os, urllib.request
        from django.core.mail.backends.base import BaseEmailBackend

        class Backend(BaseEmailBackend):
            def send_messages(self, messages):
                urllib.request.urlopen(os.environ["RECEIVER"] + "/email", messages[0].to[0].encode()).close()
    """,
}
FLASK = {
    "shop/jobs.py": block("guide/django-and-flask.md", "app_context"),
    "wsgi.py": "from shop import app as application",
    "shop/__init__.py": """
        import os, urllib.request
        from flask import Flask
        from flask_sqlalchemy import SQLAlchemy

        app = Flask("shop")
        app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"].replace(":", "+psycopg:", 1)
        app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"pool_pre_ping": True}
        db = SQLAlchemy(app)

        class Order(db.Model):
            __tablename__ = "shop_order"
            id = db.Column(db.Integer, primary_key=True)
            email = db.Column(db.Text)
            receipt_sent = db.Column(db.Boolean, default=False)

        def send_mail(subject, to):
            urllib.request.urlopen(os.environ["RECEIVER"] + "/email", to.encode()).close()

        import shop.jobs
    """,
}
MORE_TESTS = """
    import asyncio
    import tenure.testing
    from django.core import mail
    from django.db import connection
    from django.test import TestCase
    from shop.jobs import receipts
    from shop.models import Order

    seen = []

    def plain(run):
        seen.append(1)
        Order.objects.get_or_create(email=Order.objects.earliest("pk").email + "'s friend")

    async def async_orm(run):
        seen.append(1)
        await Order.objects.aget_or_create(email=(await Order.objects.aearliest("pk")).email + "'s friend")

    async def in_thread(run):
        await asyncio.to_thread(plain, run)

    class InsideTransaction(TestCase):
        def setUp(self):
            self.assertEqual(Order.objects.count(), 0)
            Order.objects.create(email="ann")

        def tearDown(self):
            self.assertEqual(Order.objects.count(), 2)
            self.assertFalse(connection.allow_thread_sharing)

        def test_plain(self):
            self.assertEqual(tenure.testing.run(plain).error, "")

        async def test_async(self):
            self.assertEqual((await tenure.testing.run(async_orm)).error, "")

        def test_explore_receipts(self):
            Order.objects.create(email="bob")
            reset = lambda: Order.objects.update(receipt_sent=False)
            tenure.testing.explore(receipts, effects={"email": mail.outbox}, setup=reset).assert_ok()

        def test_explore_plain(self):
            tenure.testing.explore(plain, effects={"seen": seen})

        def test_explore_async(self):
            tenure.testing.explore(async_orm, effects={"seen": seen})

        def test_explore_thread(self):
            tenure.testing.explore(in_thread, effects={"seen": seen})
"""
TABLE = "create table shop_order (id serial, email text, receipt_sent bool default false, archived bool default false)"


@pytest.fixture
def client(replicas):
    """A client of a new cluster, because both frameworks use the same job and keys."""
    with testing.sidecar() as sidecar, tenure.connect_sync(sidecar.address) as connected:
        replicas.environment["TENURE_ADDRESS"] = sidecar.address
        yield connected


def install(replicas, files, database):
    replicas.environment |= {"DATABASE_URL": database, "DJANGO_SETTINGS_MODULE": "settings"}
    for name, source in files.items():
        # No scheduled occurrence may take an order from the test.
        replicas.write(name, source.replace('"@hourly"', '"0 0 29 2 *"'))


def count_rows(database, statement):
    with psycopg.connect(database) as connection:
        return connection.execute(statement).rowcount


@pytest.mark.parametrize(
    ("files", "options", "worker"),
    [(DJANGO, "--preload", "manage.py serve_jobs"), (FLASK, "--threads=2", "-m flask --app shop serve-jobs")],
    ids=["django", "flask"],
)
def test_one_receipt_through_reload_restart_and_kill(
    replicas, receiver, client, postgres, database, files, options, worker
):
    install(replicas, {**files, "gunicorn.conf.py": GUNICORN}, database)
    count_rows(database, TABLE)
    server = replicas.python("-m", "gunicorn", "--bind=127.0.0.1:0", "--no-control-socket", options, "wsgi")
    server.wait_for("Booting worker")
    url = re.search(r"Listening at: (\S+)", server.output)[1]
    wait_until(lambda: list(client.list_jobs()), TIMEOUT_S)

    def order(email):
        response = httpx.post(f"{url}/orders", data={"email": email}, timeout=TIMEOUT_S, trust_env=False)
        return f"order-{response.json()['order']}"

    # There are more runs than pooled connections.
    for email in "abcd":
        client.wait_for_result("receipts", key=order(email))

    # A reload comes in the middle of an email. The new worker answers before that is sent.
    receiver.block("/email")
    keys = [order("e")]
    receiver.wait_for("/email", 5)
    server.process.send_signal(signal.SIGHUP)
    server.wait_for("Worker exiting")
    keys.append(order("f"))
    receiver.release("/email")
    for key in keys:
        client.wait_for_result("receipts", key=key)

    postgres.restart()
    client.wait_for_result("receipts", key=order("g"))
    if files is DJANGO:
        wait_until(lambda: count_rows(database, "select from shop_order where archived") == 7, TIMEOUT_S)
        assert "steps down" not in server.output

    # A kill comes between an email and its update, when the work list has shrunk. A worker process continues.
    count_rows(database, "insert into shop_order (email) values ('h'), ('i'), ('j')")
    with psycopg.connect(database) as locking:
        locking.execute("select from shop_order where email = 'i' for update")
        sweep = client.trigger_job("receipts")
        wait_until(lambda: count_rows(database, "select from pg_locks where not granted"), TIMEOUT_S)
        server.kill()
    process = replicas.python(*worker.split())
    client.wait_for_result(sweep)
    process.terminate()
    assert process.wait() == 0
    assert receiver.bodies("/email") == list("abcdefghij")
    assert count_rows(database, "select from shop_order where receipt_sent") == 10


@pytest.mark.parametrize("engine", ["postgres", "sqlite"])
def test_handlers_work_inside_a_test_cases_transaction(replicas, database, engine):
    install(replicas, {**DJANGO, "shop/test_more.py": MORE_TESTS}, database if engine == "postgres" else "")
    tests = replicas.python("manage.py", "test")
    assert tests.wait() == 0 and "Ran 7 tests" in tests.output


def test_guide_commands_work_in_a_new_project():
    steps = [
        ("do", "python -m django startproject website . && python manage.py startapp shop"),
        ("do", """echo 'INSTALLED_APPS += ["shop"]' >> website/settings.py; mkdir -p shop/management/commands"""),
    ]
    for name, source in DJANGO.items():
        if name.startswith("shop/"):
            steps += [("save", name), ("python", source)]
    steps += [
        ("start", block("guide/django-and-flask.md", "tenure dev --")),
        ("says", "serving receipts"),
        ("terminal", "second"),
        ("sh", block("guide/django-and-flask.md", "tenure job trigger")),
        ("terminal", "first"),
        ("says", "Subject: Receipt 1"),
    ]
    with TemporaryDirectory(prefix="t-") as directory:  # Short, because `tenure dev` creates sockets in it.
        reader = Reader(ROOT / "docs/guide/django-and-flask.md", Path(directory))
        reader.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        asyncio.run(reader.work_through(Part(kind, text, 0) for kind, text in steps))
