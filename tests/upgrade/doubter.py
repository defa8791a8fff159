"""A worker whose jobs succeed with each kind of notice on an older client. The "healthy" ones have lost nothing."""

import contextlib
import os
import sqlite3
import sys

import tenure

agent = tenure.Agent("doubter", address=sys.argv[1])
charge = tenure.effect(lambda amount: None, name="charge")
bill = tenure.effect(lambda order, amount: None, name="bill", key="order")


@tenure.step
def fill(cart):
    cart["token"] = "T1"


@tenure.effect(key="order")
def insert(db, order):
    db.execute("insert into orders values (?)", (order,))


def write():
    with contextlib.closing(sqlite3.connect(":memory:")) as db, db:
        db.execute("create table orders (id)")
        insert(db, 7)


def interrupt(run):
    if run.attempt == 1:
        raise tenure.NotNow("later", after=0.01)


@agent.job("skipped")
def skipped(run):
    bill(run.attempt, 5)
    interrupt(run)


@agent.job("merged")
def merged(run):
    charge(5)
    charge(5)


@agent.job("arguments")
def arguments(run):
    bill(7, run.attempt)
    interrupt(run)


@agent.job("state")
def state(run):
    fill({})
    interrupt(run)


@agent.job("transaction")
def transaction(run):
    write()
    interrupt(run)


@agent.job("healthy")
def healthy(run):
    bill(7, 5)
    bill(7, 5)
    interrupt(run)
    fill({})
    write()


@agent.job("healthy-after-lost-step")
def healthy_after_lost_step(run):
    tenure.step(lambda: [object()], name="connect")()
    bill(7, 5)
    bill(7, 5)


@agent.job("killed")
def killed(run):
    fill({})
    write()
    if run.attempt == 1:
        os._exit(1)


if __name__ == "__main__":
    agent.run()
