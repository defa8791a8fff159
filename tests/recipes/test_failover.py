"""No recipe repeats work when a second replica takes over and the first returns. Each replica has its own directory."""

import shlex
import sys
from collections import Counter
from contextlib import ExitStack, closing

import pytest
import tenure
from tenure import testing

from examples.import_schedules import from_celery
from tests.applications.replicas import Receiver, Replicas
from tests.docs.page import block
from tests.support.waiting import wait_until

celery = pytest.importorskip("celery", reason="make test-frameworks")

CONTACT = {"owner": "a", "runbook_url": "https://example.org"}
POST = """
import os, urllib.request

def post(text):
    urllib.request.urlopen(os.environ["RECEIVER"] + os.environ["REPLICA"], str(text).encode()).close()
"""
BILLING = """
from celery import Celery, signals

app = Celery("billing", broker="memory://")

@signals.before_task_publish.connect
def report(body, headers, routing_key, properties, **_):
    post(f"{headers['id']} {headers['task']} {list(body[0])} {routing_key} {properties['priority']}")
"""


@pytest.fixture(scope="module")
def address():
    with testing.sidecar() as sidecar:
        yield sidecar.address


@pytest.fixture
def client(address):
    with tenure.connect_sync(address) as client:
        yield client


@pytest.fixture
def receiver():
    with closing(Receiver()) as receiver:
        yield receiver


@pytest.fixture
def hosts(address, receiver, tmp_path):
    shared = {"TENURE_ADDRESS": address, "RECEIVER": receiver.url}
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Replicas(tmp_path / name, REPLICA=f"/{name}", **shared))) for name in "ab"]


@pytest.fixture
def fail_over(hosts, receiver, client):
    """Return a function that moves the work from host a to b and back, and returns what the receiver got."""

    def fail_over(command, files, job=None, *, lease=None, kill=False):
        starts = Counter()

        def wait_for_work(host):
            """Wait for a job's next request. A command under a lease sends one request per start."""
            path = host.environment["REPLICA"]
            starts[path] += 1
            receiver.wait_for(path, receiver.count(path) + 1 if job else starts[path])

        for host in hosts:
            for name, source in files.items():
                host.write(name, source)
        active = hosts[0].start(*command)
        wait_for_work(hosts[0])
        for host in reversed(hosts):
            standby = host.start(*command)
            wait_until(lambda: client.get_job(job).workers == 2 if job else client.get_lease(lease).waiters, 60)
            if kill and host is hosts[1]:
                active.kill()
            else:
                active.terminate()
                active.wait()
            wait_for_work(host)
            active = standby
        return [body for _, body in receiver.requests]

    return fail_over


def replace(source, *changes):
    for old, new in changes:
        assert old in source
        source = source.replace(old, new)
    return POST + source


def test_imported_beat_entry_reaches_its_queue_once(client, fail_over):
    app = celery.Celery(set_as_current=False)
    entry = {"task": "bill", "schedule": 1, "args": (7,), "options": {"queue": "periodic", "priority": 3}}
    app.conf.beat_schedule = {"bill": entry}
    client.apply_job("beat-bill", **CONTACT, **dict(from_celery(app))["bill"])
    files = {"billing.py": POST + BILLING, "beat.py": block("guide/integrations.md", "beat-*")}
    sent = fail_over([sys.executable, "beat.py"], files, "beat-bill", kill=True)
    assert len(sent) == len(set(sent))
    assert {each.partition(" ")[2] for each in sent} == {"bill [7] periodic 3"}


def test_fastapi_job_runs_each_occurrence_once(fail_over):
    work = ('return f"written for {run.due:%d %B}"', "tenure.effect(post)(run.due)")
    files = {"shop.py": replace(block("guide/python.md", "FastAPI"), ("0 6 * * *", "every 1s"), work)}
    sent = fail_over([sys.executable, "-m", "uvicorn", "shop:app", "--port=0"], files, "digest", kill=True)
    assert len(sent) == len(set(sent))


def test_mcp_refresh_runs_once_on_each_replica(fail_over, receiver):
    changes = [("0 * * * *", "every 1s"), ('prices["tea"] += 1', "post(due)")]
    source = replace(block("guide/integrations.md", "MCPServer"), *changes)
    source += '\nserver.run("streamable-http", host="127.0.0.1", port=0)'
    fail_over([sys.executable, "tools.py"], {"tools.py": source}, "prices")
    sent = list(receiver.requests)
    assert len(sent) == len(set(sent))


def test_worker_command_runs_each_occurrence_once(client, fail_over):
    client.apply_job("sync-a", schedule="every 1s", **CONTACT)
    files = {
        "work.sh": f"{shlex.quote(sys.executable)} work.py",
        "work.py": POST + 'post(os.environ["TENURE_JOB"] + os.environ["TENURE_DUE"])',
    }
    command = block("guide/programs.md", "tenure worker --job").removeprefix("tenure dev -- ")
    sent = fail_over(shlex.split(command.replace("digest", "sync-*")), files, "sync-a")
    assert len(sent) == len(set(sent))


def test_locked_command_runs_on_one_replica(fail_over):
    source = POST + 'import signal\npost(os.environ["TENURE_FENCING_TOKEN"])\nsignal.pause()'
    command = shlex.split("tenure lock consumer --wait forever -- python consume.py")
    tokens = list(map(int, fail_over(command, {"consume.py": source}, lease="consumer")))
    assert tokens == sorted(tokens) and len(set(tokens)) == len(tokens) == 3


def test_redelivered_celery_task_charges_once(hosts, receiver):
    source = replace(block("guide/integrations.md", "import Celery"), ("    return f", "    post(order)\n    return f"))
    for host in (*hosts, hosts[0]):
        host.write("billing.py", source + "\nprint(charge.apply([7]).get())")
        host.python("billing.py").wait_for("receipt for order 7")
    assert receiver.requests == [("/a", "7")]
