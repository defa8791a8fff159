"""Replays calls that take a customer's row, and prints each case's final state and the customers that were billed."""

import contextvars
import itertools
import json
import uuid
from types import SimpleNamespace

import django
import sqlalchemy as sa
import tenure
from django.conf import settings
from django.db import connection, models
from django.utils.functional import SimpleLazyObject, cached_property
from sqlalchemy import orm
from tenure import testing
from werkzeug.local import LocalProxy

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "customers.db"}})
django.setup()
ENGINE = sa.create_engine("sqlite:///customers.db", poolclass=sa.NullPool)
current = contextvars.ContextVar("current")
billed = []


class Model(models.Model):
    status = models.TextField()

    class Meta:
        app_label = "bank"
        db_table = "customer"

    @cached_property
    def label(self):
        return f"customer {self.id}"


class Row(orm.declarative_base()):
    __tablename__ = "customer"
    id = sa.Column(sa.Integer, primary_key=True)
    status = sa.Column(sa.Text)


def bill(customer, cents=20):
    billed.append(customer.id)


keyless = tenure.effect(bill)
keyed = tenure.effect(bill, name="keyed", key=lambda *_: "invoice")


@tenure.data
class Account:
    def __init__(self, customer):
        self.customer = customer

    @tenure.effect
    def bill(self):
        bill(self.customer)


@tenure.effect(key=lambda customers: "invoice")
def bill_first(customers):
    bill(customers[0])


def in_closure(customer, _):
    tenure.effect(lambda: bill(customer), name="closure")()


def in_request(call):
    def with_current(customer, _):
        current.set(customer)
        call()

    return with_current


def capture(proxy):
    return tenure.effect(lambda: bill(proxy), name="captured")


def change(customers, status, commit):
    billed.append(status)
    for each in customers if type(customers) is list else [customers]:
        each.status = status
    commit()


def changing(*statuses, count=1, saved=1):
    def call(_, database):
        customers = [database.load(at + 1) for at in range(count)]
        for status in statuses:
            effect = tenure.effect(change, key="status", varies="commit")
            effect(customers if count > 1 else customers[0], status, lambda: database.save(customers[:saved]))

    return call


def edited_outside(customer, database):
    keyed(customer)
    customer.status = "edited"
    database.save([customer])


def assigning(*statuses):
    remaining = itertools.cycle(statuses)

    def call(customer, _):
        customer.status = next(remaining)
        keyed(customer)

    return call


def two_customers_and_amounts(customer, database):
    keyless(customer, 20)
    keyless(customer, 50)
    keyless(database.load(2), 50)


# The second attempt has the first customer again, or the second.
PLACES = {
    "keyless": lambda customer, _: keyless(customer),
    "keyed": lambda customer, _: keyed(customer),
    "self": lambda customer, _: Account(customer).bill(),
    "list": lambda customer, _: bill_first([customer]),
    "closure": in_closure,
    "lazy_keyless": lambda customer, _: keyless(SimpleLazyObject(lambda: customer)),
    "lazy_keyed": lambda customer, _: keyed(SimpleLazyObject(lambda: customer)),
    "proxy_keyless": in_request(lambda: keyless(LocalProxy(current))),
    "proxy_keyed": in_request(lambda: keyed(LocalProxy(current))),
    "proxy_from_before_the_run": in_request(capture(LocalProxy(current))),
}
OTHERS = {
    "saved": changing("paid", "shipped"),
    "list_saved": changing("paid", "shipped", count=2, saved=2),
    "uncommitted": changing("paid", saved=0),
    "list_partly_saved": changing("paid", count=2),
    "assigned_alike": assigning("gold"),
    "assigned_otherwise": assigning("gold", "silver"),
    "edited_outside": edited_outside,
    "cached": lambda customer, _: tenure.effect(lambda it: getattr(it, "label", ""), name="label")(customer),
    "two_customers_and_amounts": two_customers_and_amounts,
}


def with_django(_):
    return SimpleNamespace(load=lambda at: Model.objects.get(id=at), save=lambda rows: [each.save() for each in rows])


def with_sqlalchemy(session):
    return SimpleNamespace(load=lambda at: session.get(Row, at), save=lambda rows: rows and session.commit())


def replay(call, open_database, second=1):
    def handler(run):
        with orm.Session(ENGINE) as session:
            database = open_database(session)
            call(database.load(1 if run.attempt == 1 else second), database)
        if run.attempt == 1:
            raise ValueError("a later failure")

    billed.clear()
    Model.objects.update(status="open")
    ended = testing.run(handler, attempts=2, job=uuid.uuid4().hex)
    return [ended.state, *billed], ended.error


def approve(open_database, *, edits=False, expires=False):
    """Return the statuses that an approver saw, and the one that was billed. Another writer may edit it meanwhile."""
    pay = tenure.effect(lambda customer: billed.append(customer.status), name="pay", key=lambda _: 1, approval=True)

    def handler(run):
        with orm.Session(ENGINE) as session:
            customer = open_database(session).load(1)
            if expires and not billed:
                session.commit()
            pay(customer)

    def decide(_, arguments):
        billed.append(f"saw {arguments.get('customer.status')}")
        if edits:
            with ENGINE.begin() as other:
                other.execute(sa.update(Row).values(status="edited"))
        return True

    billed.clear()
    Model.objects.update(status="open")
    ended = testing.run(handler, approve=decide, job=uuid.uuid4().hex)
    return [ended.state, *billed], ended.error


def main():
    with connection.schema_editor() as editor:
        editor.create_model(Model)
    Model.objects.bulk_create([Model(id=1), Model(id=2)])
    seen = {}
    with testing.cluster():
        for library, each in (("django", with_django), ("sqlalchemy", with_sqlalchemy)):
            seen |= {f"{library} {name}": replay(call, each) for name, call in (PLACES | OTHERS).items()}
            seen |= {f"{library} {name} other": replay(call, each, second=2) for name, call in PLACES.items()}
            seen |= {f"{library} approved": approve(each), f"{library} approved edited": approve(each, edits=True)}
        seen["sqlalchemy approved expired"] = approve(with_sqlalchemy, expires=True)
    print("SEEN", json.dumps(seen))


if __name__ == "__main__":
    main()
