"""The manual's guarantees about retries and replays, and their limits."""

import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest
import tenure
from tenure import testing


def run_attempts(*attempts):
    """Run one function in each attempt, as if a deploy came between them, and return the occurrence's state."""

    @tenure.Agent("shop").job("parcels")
    def parcels(run):
        attempts[run.attempt - 1]()
        if run.attempt < len(attempts):
            raise tenure.Retry

    return testing.run(parcels, attempts=len(attempts)).state


def create_sender(**options):
    sent = []

    @tenure.effect(**options)
    def send(to, text="Hello"):
        sent.append(to)

    return send, sent


@pytest.mark.gate
@pytest.mark.parametrize("later", ["", "bob", "bob eve", "eve ann bob", "bob eve ann", "Ann Bob"])
def test_changed_path_is_held_despite_keys(later):
    send, sent = create_sender(key="to")
    state = run_attempts(lambda: [send("ann"), send("bob")], lambda: list(map(send, later.split())))
    assert (state, sent) == ("held", ["ann", "bob"])


def test_finished_effects_may_swap_places():
    send, sent = create_sender(key="to")
    state = run_attempts(lambda: [send("ann"), send("bob")], lambda: [send("bob"), send("ann"), send("eve")])
    assert (state, sent) == ("succeeded", ["ann", "bob", "eve"])


def test_replay_without_its_receipt_is_held():
    send, sent = create_sender(key="to")

    @tenure.effect
    def charge(order):
        order["receipt"] = "R-1"

    state = run_attempts(lambda: charge({"to": "ann"}), lambda: [charge({"to": "ann"}), send("ann")])
    assert (state, sent) == ("held", [])


def test_replay_without_its_objects_receipt_is_held():
    send, sent = create_sender(key="to")

    @tenure.data
    class Order:
        def __init__(self):
            self.receipt = ""

        @tenure.effect
        def charge(self):
            self.receipt = "R-1"

    state = run_attempts(lambda: Order().charge(), lambda: [Order().charge(), send("ann")])
    assert (state, sent) == ("held", [])


def test_identical_call_without_key_is_held():
    send, sent = create_sender()
    assert (run_attempts(lambda: [send("ann"), send("ann")]), sent) == ("held", ["ann"])


def test_key_merges_calls():
    send, sent = create_sender(key="to")
    assert (run_attempts(lambda: [send("ann"), send("ann")], lambda: send("ann")), sent) == ("succeeded", ["ann"])


@pytest.mark.parametrize(("varies", "state"), [((), "held"), ("text", "succeeded")])
def test_key_excuses_no_other_argument(varies, state):
    send, sent = create_sender(key="to", varies=varies)
    assert (run_attempts(lambda: send("ann"), lambda: send("ann", "Dear Ann")), sent) == (state, ["ann"])


@pytest.mark.gate
@pytest.mark.parametrize("word", [{}, {"one_write": True}, {"in_doubt": "repeat"}, {"in_doubt": lambda: None}])
def test_unseen_write_repeats_only_on_authors_word(word):
    rows = []
    post = Mock(side_effect=[ConnectionRefusedError(), None])

    @tenure.effect(**word)
    def save_and_send():
        rows.append("bob")
        post()

    state = run_attempts(save_and_send, save_and_send)
    assert (state, len(rows)) == (("succeeded", 2) if word else ("held", 1))


def test_variable_left_empty_goes_unnoticed():
    receipts = []
    charge = tenure.effect(name="charge")(lambda: receipts.append("R-1"))
    assert (run_attempts(charge, lambda: [receipts.clear(), charge()]), receipts) == ("succeeded", [])


def test_effect_raises_inside_a_transaction():
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        database.executescript("create table orders (id); begin")
        insert = tenure.effect(name="insert")(lambda: database.execute("insert into orders values (7)").rowcount)
        has_succeeded = run_attempts(insert) == "succeeded"
        assert (has_succeeded, database.total_changes) == (False, 0)
