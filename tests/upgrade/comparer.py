"""A worker like biller.py, whose calls have inputs besides their plain arguments, or other ones in its second version.

Its arguments are an address, the URL of a bank, and its version. tests/typescript/comparer.cjs has the same jobs.
"""

import asyncio
import dataclasses
import functools
import os
import sys
import time
import uuid
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import tenure
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind

_, ADDRESS, BANK, VERSION = sys.argv
IS_FIRST = VERSION == "first"
CENTS = 20 if IS_FIRST else 50
# Release 0.9.0 has today's rules only with this option.
OPTIONS = {"strict": True} if tenure.__version__ == "0.9.0" else {}
data = getattr(tenure, "data", lambda cls: cls)  # Releases up to 0.10.0 need no marks.
agent = tenure.Agent("comparer", ADDRESS, slots=16, **OPTIONS)


def report(what):
    os.write(1, f"{what}\n".encode())  # in one write, because handlers run in several threads


def stop_halfway():
    if IS_FIRST:
        raise tenure.Permanent("the second version continues here")


def varies(name):
    """Release 0.9.0 does not know this option."""
    return {} if tenure.__version__ == "0.9.0" else {"varies": name}


def clocks(*names):
    """Releases up to 0.10.0 ignore the present time."""
    return {"varies": names} if hasattr(tenure, "data") else {}


@tenure.effect
def post(text):
    report(text)


@dataclasses.dataclass
class Address:
    city: str


@data
class Account:
    def __init__(self, customer):
        self.customer = customer
        self.address = Address("Oslo")

    @tenure.step
    def draft(self):
        report(f"draft-{self.customer}")
        return self.customer

    @tenure.effect(key="text")
    def send(self, text):
        report(f"send-{text}")

    @tenure.effect
    def decline(self):
        report("decline")
        raise tenure.NotDone("declined")

    @tenure.effect(key="order", approval=True)
    def pay_out(self, order):
        report(f"pay-out-{order}")

    @tenure.effect(key="order", in_doubt="repeat")
    def ship(self, order, address):
        report("ship")
        if IS_FIRST:
            raise TimeoutError


# ---- These jobs have the same inputs in both versions ----------------------------------------------------------------


@agent.job("methods")
def methods(run):
    account = Account("ann")
    account.send(account.draft())
    stop_halfway()
    post("end-methods")


@agent.job("closures")
async def closures(run):
    account = Account("bob")

    @tenure.step
    async def read():
        report("read")
        return account.customer

    @tenure.effect
    async def greet():
        report(f"greet-{account.customer}")

    customer = await read()
    await greet()
    stop_halfway()
    await asyncio.to_thread(post, f"end-{customer}")


@tenure.step(key="topic", **clocks("at"))
def search(topic, language, at):
    report("search")
    return VERSION


@tenure.effect(key="order", **clocks("at", "seconds", "event.at"))
def stamp(run, order, account, address, tags, at, seconds, event):
    report("stamp")


@agent.job("objects")
def objects(run):
    now = datetime.now(UTC)
    found = search("tea", "en", now)
    stamp(run, 7, Account("cy"), Address("Rome"), {"a", "b", "c"}, now, time.time(), {"at": now.isoformat()})
    stop_halfway()
    post(f"end-{found}")


@agent.job("caught")
def caught(run):
    account = Account("di")
    try:
        account.decline()
    except tenure.NotDone:
        account.send("bill")
    stop_halfway()
    post("end-caught")


@agent.job("approved")
def approved(run):
    Account("ed").pay_out(7)


@agent.job("approved-further")
def approved_further(run):
    account = Account("flo")

    @tenure.effect(key="order", approval=True)
    def pay_back(order):
        report(f"pay-out-{order}" if account.customer else "nobody")

    pay_back(8)


@agent.job("timed-out")
def timed_out(run):
    Account("gus").ship(7, Address("Rome"))


@agent.job("tools")
async def tools(run):
    account = Account("hal")

    async def ask():
        report("turn")
        return VERSION

    async def order(item):
        report(f"order-{account.customer}")

    loop = Loop.start(Framework(), "shop", ["hello"], None, None)
    with loop.watching():
        for kind in (Kind.STEP, Kind.EFFECT):
            item = await loop.turn(IN_LOOP, ask, "Help.")
            invoke = functools.partial(order, item)
            await loop.tool(IN_LOOP, 0, "order", {"item": item}, kind, invoke, repr, function=order)
    stop_halfway()
    await asyncio.to_thread(post, f"end-tool-{item}")


@agent.job("unrecorded")
def unrecorded(run):
    """One of the two clients either records no digest of this ID, or compares none."""
    account = Account("ida")
    account.request = uuid.uuid4().hex
    account.send("ida")
    stop_halfway()


# ---- These have another plain argument -------------------------------------------------------------------------------


@tenure.effect(key="order", scope="job", in_doubt="repeat")
def refund(order, cents, note=""):
    report(f"refund-{order}")
    if order == "unknown" and IS_FIRST:
        raise TimeoutError


@tenure.effect(key="order", **varies("cents"))
def quote(order, cents):
    report("quote")


@agent.job("amount")
def amount(run):
    refund("amount", CENTS)
    stop_halfway()


@agent.job("new-argument")
def new_argument(run):
    refund("new-argument", 20, "" if IS_FIRST else "sorry")
    stop_halfway()


@agent.job("unknown")
def unknown(run):
    refund("unknown", CENTS)


@agent.job("excused")
def excused(run):
    quote(7, CENTS)
    stop_halfway()


@agent.job("skipping")
def skipping(run):
    """Its third version leaves the path."""
    if VERSION != "third":
        post("hello")
    refund("skipping", CENTS)
    stop_halfway()


# ---- A job that sends its key ----------------------------------------------------------------------------------------


@tenure.effect(key="invoice", scope="job", in_doubt="repeat")
def charge(run, invoice):
    build_opener(ProxyHandler({})).open(f"{BANK}/{run.key(invoice)}", b"", timeout=30).close()


@agent.job("charge-*")
def collect(run):
    charge(run, "invoice-7")


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    agent.run()
