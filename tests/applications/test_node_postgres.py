"""The TypeScript client beside node-postgres. Each replica ends with ``pool.end()``, which waits for lost clients."""

import asyncio
import json
import uuid
from pathlib import Path

import psycopg
import pytest
import tenure

from tests.support.waiting import eventually

CLIENT = Path(__file__).parents[2] / "clients/typescript"
APPLICATION = """
const { CLIENT, RECEIVER } = process.env;
const { Agent, ...wrappers } = require(CLIENT);
const { Pool } = require(`${CLIENT}/node_modules/pg`);
const { job, database, plain, approval, outerTransaction, finishTimeout } = JSON.parse(process.argv[2]);
const { step, effect } = plain ? { step: (_, fn) => fn, effect: (_, fn) => fn } : wrappers;

const pool = new Pool({ connectionString: database });
pool.on("connect", (client) => {
  const query = client.query.bind(client);
  client.query = (...args) => (console.log("query", JSON.stringify(args.slice(0, 2))), query(...args));
});
const post = async (path, body) => (await fetch(RECEIVER + path, { method: "POST", body: String(body) })).text();

const unbooked = step("unbooked", async () => (await pool.query("select * from invoices where booked = 0")).rows);
const draft = step("draft", (id) => post(`/draft/${id}`, ""));
const BOOK = "update invoices set booked = booked + 1 where id = $1 returning *";
const book = effect("book", async (client, id) => (await client.query(BOOK, [id])).rows[0], { key: (_, id) => id });
const mail = effect("mail", (id) => post("/mail", id), { approval: (id) => id === approval });

async function handler(run) {
  const client = await pool.connect();
  const lines = [];
  try {
    if (outerTransaction) await client.query("begin");
    for (const { id, due } of await unbooked()) {
      const { amount, scan, booked } = await book(client, id);
      await draft(id);
      try {
        await mail(id);
      } catch {
        if (!outerTransaction) run?.throwIfEnded();
        await post("/failed", id);
      }
      lines.push([id, due.getUTCFullYear(), amount, scan.toString(), booked].join());
    }
    if (outerTransaction) await client.query("commit");
  } finally {
    client.release();
  }
  console.log("result", lines.join(" "));
}

function serve() {
  const agent = new Agent("billing", { logger: console });
  agent.job(job, handler);
  return agent.run({ finishTimeout });
}

(plain ? handler() : serve()).then(() => pool.end()).then(() => console.log("the pool has ended"));
"""
INVOICES = """
drop table if exists invoices;
create table invoices as select id, timestamptz '2030-06-01' as due, 9.50 as amount, bytea 'pdf' as scan, 0 as booked
from generate_series(1, 3) as id
"""


class Billing:
    """One triggered occurrence, and the replicas that serve it."""

    def __init__(self, client, connection, database, replicas, receiver):
        self.job = uuid.uuid4().hex
        self._client = client
        self._connection = connection
        self._database = database
        self._replicas = replicas
        self._receiver = receiver
        replicas.write("billing.cjs", APPLICATION)
        client.apply_job(self.job, schedule="manual", owner="billing", runbook_url="https://wiki.example")
        self._occurrence = client.trigger_job(self.job)
        self.reset()

    def reset(self):
        self._connection.execute(INVOICES)
        self._receiver.requests.clear()

    def start(self, **options):
        arguments = json.dumps({"job": self.job, "database": self._database, **options})
        return self._replicas.start("node", "billing.cjs", arguments, CLIENT=str(CLIENT))

    def assert_finished_by(self, replica):
        self._client.wait_for_result(self._occurrence, timeout=60)
        replica.terminate()
        assert_clean_exit(replica)
        assert "result 1,2030,9.50,pdf,1 2,2030,9.50,pdf,1 3,2030,9.50,pdf,1" in replica.output
        assert list(self._connection.execute("select booked from invoices")) == [(1,)] * 3
        assert (self._receiver.bodies("/mail"), self._receiver.bodies("/failed")) == (["1", "2", "3"], [])


@pytest.fixture
def billing(address, database, replicas, receiver):
    with psycopg.connect(database, autocommit=True) as connection, tenure.connect_sync(address) as client:
        yield Billing(client, connection, database, replicas, receiver)


def assert_clean_exit(replica):
    assert replica.wait() == 0
    assert "the pool has ended" in replica.output


def test_wrappers_change_no_query_request_or_result(billing, receiver):
    def observe(replica):
        return [
            each for each in replica.output.splitlines() if each.startswith(("query", "result"))
        ] + receiver.requests

    plain = billing.start(plain=True)
    assert_clean_exit(plain)
    expected = observe(plain)
    billing.reset()
    wrapped = billing.start()
    billing.assert_finished_by(wrapped)
    assert observe(wrapped) == expected
    assert len(expected) == 11


def test_approval_repeats_no_query(billing, address):
    async def approve():
        async with tenure.connect(address) as client:
            await eventually(lambda: client.list_approvals(billing.job), 60)
            (request,) = await client.list_approvals(billing.job)
            await client.decide_approval(request, approve=True, reason="checked")

    replica = billing.start(approval=2)
    asyncio.run(approve())
    billing.assert_finished_by(replica)
    assert replica.output.count("query [") == 4


@pytest.mark.parametrize("is_handed_over", [False, True])
def test_deploy_marks_nothing_as_failed(billing, receiver, is_handed_over):
    receiver.block("/draft/2")
    old = billing.start(finishTimeout="15s") if is_handed_over else billing.start(outerTransaction=True)
    receiver.wait_for("/draft/2")
    old.terminate()
    old.wait_for("stopping")
    receiver.release("/draft/2")
    assert_clean_exit(old)
    billing.assert_finished_by(billing.start() if is_handed_over else old)


def test_killed_run_continues_with_its_rows(billing, receiver):
    receiver.block("/draft/2")
    old = billing.start()
    receiver.wait_for("/draft/2")
    old.kill()
    receiver.release("/draft/2")
    billing.assert_finished_by(billing.start())
