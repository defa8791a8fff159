"""A worker whose jobs each make one call. Its arguments are an address, "first" or "second", and values of CLIENTS.

A job's name is CASE-CLIENTS-FORM-VARIANT. It says which clients run its two attempts, which decorator the call has, and
whether the second attempt does the same work. The worker prints that name whenever the call's function runs.
"""

import contextvars
import dataclasses
import enum
import functools
import inspect
import io
import os
import sys
import threading
import time
import uuid
from collections import UserDict
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import pydantic
import tenure
from tenure._base.runtime.drivers import IN_THREAD, run_blocking
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind

IS_WORKER = __name__ == "__main__"
IS_SECOND = IS_WORKER and sys.argv[2] == "second"
IS_TODAY = hasattr(tenure, "data")
PROCESS = uuid.uuid4().hex
FORMS = ("step", "effect", "approval", "idempotent")
CASES = {}
agent = tenure.Agent("cases", sys.argv[1], slots=4) if IS_WORKER else None
job = contextvars.ContextVar("job")
# These are the edits that the upgrade asks for.
data = getattr(tenure, "data", lambda cls: cls)
resource = getattr(tenure, "resource", lambda cls: cls)


def added(*names):
    return names if IS_TODAY else ()


def report():
    os.write(1, f"{job.get()}\n".encode())


def cents():
    return 50 if IS_SECOND and job.get().endswith("-other") else 20


def durable(function=None, *, key=lambda *_: 7, varies=()):
    """Decorate a function in the form that the running job names."""
    if function is None:
        return functools.partial(durable, key=key, varies=varies)
    forms = IS_WORKER and {
        "step": tenure.step(function, key=key, varies=varies),
        "effect": tenure.effect(function, key=key, varies=varies),
        "approval": tenure.effect(function, key=key, varies=varies, approval=True),
        "idempotent": agent.idempotent(key=lambda *_: job.get())(function),
    }

    @functools.wraps(function)
    def call(*arguments):
        return forms[job.get().split("-")[2].replace("rejection", "approval")](*arguments)

    return call


def case(function=None, *, forms=FORMS):
    if function is None:
        return functools.partial(case, forms=forms)
    CASES[function.__name__] = (function, forms)
    return function


def argument_case(name, build):
    CASES[name] = (lambda: refund(build(cents())), FORMS)


def field_case(name, build):
    CASES[name] = (lambda: Account(build(cents())).pay(), FORMS[:3])


@durable
def refund(value):
    report()


@data
class Account:
    def __init__(self, value):
        self.value = value

    @durable
    def pay(self):
        report()


class Tier(enum.Enum):
    LOW = 20
    HIGH = 50


@dataclasses.dataclass
class Order:
    cents: object
    _note: object = None


class Invoice(pydantic.BaseModel, extra="allow"):
    cents: int


@data
class Line:
    """Release 0.10.0 has left out the tally, the password and the private field."""

    def __init__(self, cents, private=0):
        self.cents = cents
        self.shown = int(IS_SECOND)
        self.password = PROCESS
        self._private = private

    def show(self):
        self.shown += 1
        return self.cents

    @durable
    def pay(self):
        report()


@resource
class Gateway:
    def __init__(self):
        self.url = "https://bank.test"


class Lazy:
    def __init__(self, target):
        self.__wrapped__ = target

    __class__ = property(lambda self: type(self.__wrapped__))

    def __getattr__(self, name):
        return getattr(self.__wrapped__, name)


def with_cycle(cents):
    parent = SimpleNamespace(cents=cents)
    parent.child = SimpleNamespace(parent=parent)
    return parent


VALUES = {
    "scalars": lambda cents: [cents, "a", None, True, 1.0, 0.1],
    "standard": lambda cents: (Decimal(cents), date(2020, 1, 1), uuid.UUID(int=1), Path("a"), Tier(cents)),
    "bytes": lambda cents: bytes([cents]),
    "set": lambda cents: {"a", "b", "c", cents},
    "long_list": lambda cents: [*range(300), cents],
    "long_dict": lambda cents: {f"k{at}": at or cents for at in range(300)},
    "number_keys": lambda cents: {cents: 1, 2: 2},
    "dataclass": lambda cents: Order(Order([Order(cents)])),
    "pydantic": lambda cents: [Invoice(cents=cents)],
    "extra_field": lambda cents: Invoice(cents=1, tip=cents),
    "object": Line,
    "objects": lambda cents: [Line(cents), {"line": Line(1)}],
    "private_field": lambda cents: Line(1, cents),
    "cycle": with_cycle,
    "beside_clients": lambda cents: {"cents": cents, "lock": threading.Lock(), "gateway": Gateway()},
    "resource": lambda cents: SimpleNamespace(cents=cents, gateway=Gateway()),
    "library_values": lambda cents: [io.BytesIO(bytes([cents])), UserDict(a=1)],
    "callback": lambda cents: [lambda: (cents, report), Account(1).__init__],
    "credential": lambda cents: {"cents": cents, "url": "https://a:secret@bank.test", "api_key": "k"},
    "clock": lambda cents: {"cents": cents, "at": datetime.now(UTC), "times": [time.time(), time.time_ns() // 10**6]},
}
for each in VALUES.items():
    argument_case(f"argument_{each[0]}", each[1])
    field_case(f"field_{each[0]}", each[1])


@case(forms=FORMS[2:])
def lazy_argument():
    refund(Lazy({"cents": cents()}))


@case(forms=(*FORMS, "rejection"))
def method_with_tally():
    Line(cents()).pay()


@case(forms=FORMS[3:])
def method_with_private_field():
    Line(1, cents()).pay()


@case(forms=FORMS[3:])
def method_with_list():
    Account([cents()]).pay()


# ---- varies= ---------------------------------------------------------------------------------------------------------


@durable(varies=["event.id", *added("event.at", "line.shown", "line.password")])
def handle(event, line):
    report()


@case(forms=FORMS[:2])
def varying_entries():
    handle({"cents": cents(), "id": PROCESS, "at": time.time()}, Line(1))


@data
class Branch:
    def __init__(self):
        self.desk = SimpleNamespace(cents=cents(), worker=PROCESS, at=time.time())

    @durable(varies=["self.desk.worker", *added("self.desk.at")])
    def pay(self):
        report()


@case(forms=FORMS[:3])
def varying_fields():
    Branch().pay()


@dataclasses.dataclass
class Mailer:
    cents: int
    region: str = "eu"

    @durable(key=None, varies=added("self.region"))
    def send(self):
        report()


@case(forms=FORMS[:3])
def keyless_with_varies():
    Mailer(cents()).send()


@resource
@dataclasses.dataclass
class Printer:
    region: str = "eu"

    @durable(key=None)
    def send(self, cents):
        report()


@case
def keyless_resource():
    Printer().send(cents())


@durable(key=None)
def ship(order, cents):
    report()


@case
def keyless_arguments():
    ship(Order(1), cents())


# ---- closures --------------------------------------------------------------------------------------------------------


@case(forms=(*FORMS, "rejection"))
def closure():
    line, amount, token, gateway = Line(1), cents(), PROCESS, Gateway()

    def describe():
        return amount

    @durable
    def pay():
        report()
        return bool(line and describe() and token and gateway)

    pay()


def make_sender(worker):
    @durable
    def send(cents):
        report()
        return bool(worker)

    return send


senders = [make_sender(PROCESS), make_sender(PROCESS)]


@case
def closure_of_the_process():
    senders[0](cents())


# ---- objects from before the run -------------------------------------------------------------------------------------


@data
class Service:
    def __init__(self):
        self.pool = SimpleNamespace(worker=PROCESS)
        self.last = None

    @durable
    def send(self, cents):
        report()
        self.last = [cents]


@data
class Session:
    @durable
    def pay(self):
        report()
        return self.amount


@data
class Tenant:
    def __init__(self, cents):
        self.limits = SimpleNamespace(cents=cents)

    @durable
    def pay(self):
        report()


service, session, tenants, session_lock = Service(), Session(), {20: Tenant(20), 50: Tenant(50)}, threading.Lock()


@case(forms=FORMS[1:2])
def one_service():
    service.send(cents())


@case
def switched_service():
    with session_lock:
        session.amount = cents()
        session.pay()


@case
def one_of_several():
    tenants[cents()].pay()


# ---- calls that change an input. For the same work, the second attempt finds that change -----------------------------


def is_reloaded():
    return IS_SECOND and cents() == 20


@durable
def assign(target, value):
    report()
    target.value = value()


@data
class Cart:
    def __init__(self, value):
        self.value = value

    def read(self):
        return self.value

    @durable
    def assign(self, value):
        report()
        self.value = value()


def change_cases(name, before, after):
    def load():
        return after() if is_reloaded() else before()

    def by_closure():
        value = load()

        @durable
        def change():
            nonlocal value
            report()
            value = after()

        change()

    CASES[f"changed_argument_{name}"] = (lambda: assign(Cart(load()), after), FORMS[:2])
    CASES[f"changed_self_{name}"] = (lambda: Cart(load()).assign(after), FORMS[1:2])
    CASES[f"changed_variable_{name}"] = (by_closure, FORMS[1:2])


change_cases("text", lambda: "open", lambda: "paid")
change_cases("decimal", lambda: Decimal(1), lambda: Decimal(2))
change_cases("filled", lambda: None, lambda: {"a": [1]})
change_cases("cleared", lambda: [1], lambda: None)
change_cases("grown", lambda: [1], lambda: [1, 2])
change_cases("shrunk", lambda: {"a": 1, "b": 2}, lambda: {"a": 1})
change_cases("set", lambda: {"a"}, lambda: {"b", "c"})


@durable
def stamp(event):
    report()
    event["status"] = "paid"


@case(forms=FORMS[:2])
def changed_dict_with_other_entry():
    stamp({"status": "paid" if IS_SECOND else "open", "cents": cents()})


# ---- loops -----------------------------------------------------------------------------------------------------------


def run_loop(deps, tool, **options):
    kind = Kind.STEP if "-step-" in job.get() else Kind.EFFECT
    loop = Loop.start(Framework(), "shop", ["hello"], deps, None, state={"deps": deps}, **options)
    with loop.watching():
        run_blocking(loop.turn(IN_THREAD, lambda: "order", "Help."))
        run_blocking(loop.tool(IN_THREAD, 0, "order", {}, kind, tool, repr, function=tool))


def make_tool(worker):
    return lambda: report() and worker


tool_of_the_process = make_tool(PROCESS)


@case(forms=FORMS[:2])
def loop_dependencies():
    run_loop(Order(cents()), report)


@case(forms=FORMS[:2])
def loop_with_varies():
    run_loop(Order(Mailer(cents())), report, **{"varies": ["deps.cents.region"]} if IS_TODAY else {})


@case(forms=FORMS[:2])
def loop_with_closure():
    line = Account(cents())
    run_loop(None, lambda: report() and line)


@case(forms=FORMS[:2])
def loop_with_tool_of_the_process():
    run_loop(Order(cents()), tool_of_the_process)


def serve(function, pattern):
    def handler(run):
        job.set(run.job)
        function()
        if not IS_SECOND:
            raise tenure.Permanent("the second attempt continues here")

    # Release 0.10.0 reads the code of the function behind a handler, to see which fields it assigns.
    handler.__signature__ = inspect.signature(handler)
    handler.__wrapped__ = function
    agent.job(pattern)(handler)


if IS_WORKER:
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    for prefix in sys.argv[3:]:
        for each, (function, _) in CASES.items():
            serve(function, f"{each}-{prefix}-*")
    agent.run()
