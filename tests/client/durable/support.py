"""A mail server that counts what it receives, and jobs on a real sidecar whose handlers are sync or async."""

import asyncio
import contextlib
import dataclasses
import functools
import http.server
import inspect
import itertools
import json
import threading
import uuid

import grpc
import requests
import tenure
import tenure.testing
from tenure._base.runtime.drivers import run_blocking
from tenure.v1 import dedup_pb2, dedup_pb2_grpc, job_pb2, job_pb2_grpc

from tests.client.sidecar_helpers import working
from tests.support.waiting import eventually

OPTIONS = {"owner": "a", "runbook_url": "https://wiki.example/a", "retry_initial": 0.01}
ENDED = range(job_pb2.OCCURRENCE_STATE_SUCCEEDED, 100)
tenure.resource(itertools.count)  # It stands for a model, whose answers differ in every call.


@tenure.resource
class Log(list):
    """Records the calls of a function that is defined in a handler. A plain list would be one of its inputs."""


@tenure.resource
class Mail:
    """Accepts every email, unless ``faults`` has a list of answers for its recipient.

    An answer is "reset" or a status after accepting the email, or a rejection: 429, 404, or "busy" (503 with a delay).
    """

    def __init__(self):
        self.received = []
        self.faults = {}
        self.delays = {}  # for a recipient, the event that the answer waits for
        mail = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.end_headers()

            def do_POST(self):
                fault = (mail.faults.get(self.path[1:]) or [200]).pop(0)
                if fault not in (429, 404, "busy"):
                    mail.received.append(self.path[1:])
                if delay := mail.delays.get(self.path[1:]):
                    delay.wait(60)
                if fault != "reset":
                    self.send_response(503 if fault == "busy" else fault)
                    if fault == "busy":
                        self.send_header("Retry-After", "1")
                    self.end_headers()
                    self.wfile.write(b'{"id": "to %s"}' % self.path[1:].encode())

            def log_message(self, *_):
                pass

        self.server = http.server.HTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self.server.request_queue_size = 128
        self.server.server_bind()
        self.server.server_activate()
        self.url = f"http://127.0.0.1:{self.server.server_port}"

    def post(self, to):
        with requests.Session() as session:
            session.trust_env = False
            return session.post(f"{self.url}/{to}", timeout=30)

    def send(self, to):
        response = self.post(to)
        response.raise_for_status()
        return response.json()["id"]

    @contextlib.contextmanager
    def serving(self):
        threading.Thread(target=self.server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield self
        finally:
            self.server.shutdown()
            self.server.server_close()


@tenure.resource
@dataclasses.dataclass
class Job:
    client: tenure.Client
    channel: grpc.aio.Channel
    name: str

    @property
    def stub(self):
        return job_pb2_grpc.JobServiceStub(self.channel)

    async def occurrence(self):
        request = job_pb2.ExplainOccurrenceRequest(tenant="default", job=self.name)
        return (await self.stub.ExplainOccurrence(request, timeout=10)).occurrences[0]

    async def ended(self):
        async def has_ended():
            return (await self.occurrence()).state in ENDED

        await eventually(has_ended, 60, "the occurrence ends")
        return await self.occurrence()

    async def reaches(self, state):
        found = await self.ended()
        assert job_pb2.OccurrenceState.Name(found.state) == f"OCCURRENCE_STATE_{state}", (found.reason, found.error)
        return found

    async def interrupt(self):
        run_id = (await self.occurrence()).run_id
        request = job_pb2.InterruptRunRequest(tenant="default", run_id=run_id, actor="ann", reason="enough")
        await self.stub.InterruptRun(request, timeout=10)

    async def doubt(self):
        """Wait until the occurrence is held for one effect, and return that."""
        assert (await self.reaches("UNKNOWN")).held
        (doubt,) = await self.client.effects_in_doubt(self.name)
        return doubt

    async def accept_new_path(self):
        await self.answer(resolution=dedup_pb2.RESOLUTION_RETRY, new_path=True)

    async def answer(self, **answer):
        doubt = await self.doubt()
        request = dedup_pb2.ResolveRecordRequest(tenant="default", key=doubt.key, attempt=doubt.attempt, **answer)
        request.actor = "ann"
        request.reason = "checked"
        await dedup_pb2_grpc.DedupServiceStub(self.channel).ResolveRecord(request, timeout=10)

    async def settle(self, *, happened, result=None):
        doubt = await self.doubt()
        await self.client.settle_effect(doubt, happened=happened, result=result, reason="checked")
        return doubt


@contextlib.asynccontextmanager
async def serving(address, name, handler=None, quiet_s=(0.05, 15.0)):
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        client._connection.replay_quiet_s = quiet_s
        async with contextlib.AsyncExitStack() as stack:
            if handler is not None:
                client.job(name)(handler)
                await stack.enter_async_context(working(client))
            yield Job(client, channel, name)


@contextlib.asynccontextmanager
async def triggered(address, handler, quiet_s=(0.05, 15.0), **options):
    async with serving(address, f"job-{uuid.uuid4().hex}", handler, quiet_s) as job:
        await job.client.apply_job(job.name, **OPTIONS | options)
        await job.client.trigger_job(job.name)
        yield job


@contextlib.asynccontextmanager
async def triggered_by_agent(agent, address, handler):
    """Like `triggered`, but ``agent`` serves the job."""
    async with triggered(address, None) as job:
        agent.job(job.name)(handler)
        async with agent.lifespan():
            yield job


@tenure.resource
class Async:
    """Tests write plain functions and an async handler. This style makes the functions async too."""

    def decorate(self, decorator, function, options):
        @functools.wraps(function)
        async def asynchronous(*args, **kwargs):
            result = function(*args, **kwargs)
            return await result if asyncio.iscoroutine(result) else result

        return decorator(asynchronous, **options)

    def step(self, function=None, **options):
        return self.decorate(tenure.step, function, options) if function else functools.partial(self.step, **options)

    def effect(self, function=None, **options):
        decorate = functools.partial(self.decorate, tenure.effect, options=options)
        return decorate(function) if function else decorate

    async def done(self, result):
        """Return the result of a method of the run."""
        return await result

    def handler(self, handler):
        return handler


class Sync(Async):
    """This style makes the handler a plain function, in which no ``await`` suspends."""

    def decorate(self, decorator, function, options):
        def blocking(*args, **kwargs):
            return run_blocking(function(*args, **kwargs))

        if inspect.iscoroutinefunction(function):
            decorated = decorator(blocking, **{"name": function.__name__} | options)
        else:
            decorated = decorator(function, **options)

        async def call(*args, **kwargs):
            return decorated(*args, **kwargs)

        return call

    async def done(self, result):
        return result

    def handler(self, handler):
        return lambda run: run_blocking(handler(run))


def run_in_memory(style, handler, **given):
    ended = tenure.testing.run(style.handler(handler), **given)
    return asyncio.run(ended) if inspect.isawaitable(ended) else ended


def fail_first(run):
    if run.attempt == 1:
        raise ValueError("a later failure")


async def asked(job):
    async def is_waiting():
        found = await job.occurrence()
        assert found.state < job_pb2.OCCURRENCE_STATE_SUCCEEDED, (found.reason, found.error)
        return await job.client.list_approvals(job.name)

    await eventually(is_waiting, 60, "the run asks for an approval")
    return await job.client.list_approvals(job.name)


async def approve_all(job):
    found = await asked(job)
    for request in found:
        await job.client.decide_approval(request, approve=True)
    return [json.loads(each.arguments) for each in found]


async def retry(job, **options):
    found = await job.ended()
    which = {"job": job.name, "due_wall_ms": found.due_wall_ms, "sequence": found.sequence}
    request = job_pb2.RetryOccurrenceRequest(tenant="default", actor="ann", reason="again", **which, **options)
    await job.stub.RetryOccurrence(request, timeout=10)


async def wait_for_successes(job, count):
    async def have_succeeded():
        found = await job.stub.ListOccurrences(
            job_pb2.ListOccurrencesRequest(tenant="default", job=job.name), timeout=10
        )
        return sum(each.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED for each in found.occurrences) == count

    await eventually(have_succeeded, 60)


async def wait_for_doubts(job):
    await eventually(lambda: job.client.effects_in_doubt(job.name), 60, "an occurrence is held")
    return await job.client.effects_in_doubt(job.name)
