"""A loop's dependencies and its tools' variables are inputs, and the advice of each stop works."""

import contextlib
import dataclasses
import re
import uuid

import pytest
import tenure
from tenure import testing

from tests.recipes.loops.handlers import tool
from tests.recipes.loops.jobs import fail_first, triggered
from tests.recipes.loops.spec import AgentSpec
from tests.recipes.loops.world import post

MESSAGE = "Check order 2."
# The values for Ann and for Bob. None of them is part of a loop's identity.
DIFFERENCES = {
    "limit": (20.0, 50.0),
    "_customer": ("ann", "bob"),
    "prices": ([0.5] * 301, [0.5] * 150 + [1.5] + [0.5] * 150),
    "api_token": (b"ann", b"bob"),
}


def make_deps(**fields):
    """Return dependencies whose class has exactly these fields, as after a deploy."""
    return dataclasses.make_dataclass("Deps", fields)(**fields)


def read_varies(error):
    (option,) = re.findall(r"pass varies=(.*?) to the adapter", error)
    return eval(option)


def serving(framework, case, make_data, **options):
    """Return a handler that fails after its first loop, and the spec of its agent."""
    spec = AgentSpec(case.base_url, [tool(case, "refund")], **options)

    async def handler(run):
        await framework.run(spec, MESSAGE, make_data(run.attempt))
        fail_first(run)

    return handler, spec


async def settle_as_completed(job):
    (hold,) = await job.client.effects_in_doubt(job.name)
    await job.client.settle_effect(hold, happened=True, reason="deployed the advice")
    await job.reaches("succeeded")


async def read_hold(job):
    assert (await job.reaches("unknown")).held
    (hold,) = await job.client.effects_in_doubt(job.name)
    return hold.error


# ---- dependencies that leave the loop's identity alone ---------------------------------------------------------------


@pytest.mark.parametrize("field", DIFFERENCES)
async def test_other_dependencies_are_held_before_the_first_turn(framework, world, field):
    case = world.case("refund")
    answers = []

    async def handler(run):
        deps = make_deps(shop="berlin", **{field: DIFFERENCES[field][run.attempt - 1]})
        answers.append(await framework.run(AgentSpec(case.base_url, [tool(case, "refund")]), MESSAGE, deps))
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, len(answers), case.turns, case.done) == ("held", 1, [1, 2], ["refund"]), ended.error
    assert "the agent 'support' has a stored outcome" in ended.error
    assert read_varies(ended.error) == f"{framework.DATA}.{field}"


@pytest.mark.parametrize("field", DIFFERENCES)
async def test_swapped_loops_get_their_own_turns(framework, world, field):
    case = world.case()
    respond = case.respond
    case.respond = lambda chat: respond(chat) | {"content": uuid.uuid4().hex}
    answers = [[], []]

    async def handler(run):
        for at in (0, 1) if run.attempt == 1 else (1, 0):
            deps = make_deps(**{field: DIFFERENCES[field][at]})
            answers[at].append(await framework.run(AgentSpec(case.base_url), MESSAGE, deps))
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, case.turns) == ("succeeded", [1, 1]), ended.error
    assert [len(set(each)) for each in (*answers, answers[0] + answers[1])] == [1, 1, 2]


@pytest.mark.process
async def test_varies_cures_the_hold_for_a_clock(framework, address, world):
    case = world.case("refund")
    handler, spec = serving(framework, case, lambda attempt: make_deps(customer="ann", started=attempt + 0.5))
    async with triggered(address, handler) as job:
        spec.varies = read_varies(await read_hold(job))
        await settle_as_completed(job)
    assert (spec.varies, case.turns, case.done) == (f"{framework.DATA}.started", [1, 2], ["refund"])


async def test_varies_exempts_only_the_named_parts(framework, world):
    def play(make_limit):
        def make_data(attempt):
            return make_deps(limit=make_limit(attempt), request={"id": attempt, "started": attempt + 0.5})

        varies = [f"{framework.DATA}.request.{each}" for each in ("id", "started")]
        return testing.run(serving(framework, world.case("refund"), make_data, varies=varies)[0], attempts=2)

    assert (await play(lambda _: 0.5)).state == "succeeded"
    assert f"another value of {framework.DATA}.limit," in (await play(lambda attempt: attempt + 0.5)).error


async def test_loop_with_a_key_compares_no_dependencies(framework, world):
    case = world.case("refund")
    handler, _ = serving(framework, case, lambda attempt: make_deps(limit=attempt + 0.5, crm=object()), key="ticket-7")
    assert ((await testing.run(handler, attempts=2)).state, case.turns) == ("succeeded", [1, 2])


@pytest.mark.parametrize("value", [None, [""], [print], {"deps": True}])
async def test_option_must_name_inputs(framework, world, value):
    with pytest.raises(tenure.InvalidArgument, match="varies must name inputs"):
        await framework.run(AgentSpec(world.case().base_url, varies=value), MESSAGE)


# ---- undeclared objects ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("remedy", ["data", "resource", "varies"])
@pytest.mark.parametrize("place", ["dependencies", "closure"])
async def test_undeclared_object_is_rejected_with_a_working_line(framework, world, place, remedy):
    class Crm:
        def __init__(self):
            self.region = "north"

    case = world.case("refund")
    shop_url = case.shop_url
    spec = AgentSpec(case.base_url)

    async def handler(run):
        crm = Crm() if place == "closure" else None

        def refund(case: str, note: str) -> str:
            """Refund an order."""
            return f"{post(shop_url, 'refund', note)} {bool(crm)}"

        spec.tools = [refund]
        await framework.run(spec, MESSAGE, None if crm else make_deps(crm=Crm()))
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert isinstance(ended.exception, tenure.UnsupportedType), ended
    assert (case.turns, case.done) == ([1] if place == "closure" else [], [])
    if remedy == "varies":
        spec.varies = read_varies(ended.error)
    else:
        assert f"add tenure.{remedy}(Crm)" in ended.error
        getattr(tenure, remedy)(Crm)
    assert ((await testing.run(handler, attempts=2)).state, case.done) == ("succeeded", ["refund"])


# ---- changes that give the loop another identity ---------------------------------------------------------------------

CHANGES = {
    "tier": lambda attempt, name: make_deps(customer=name, **({} if attempt == 1 else {"tier": "pro"})),
    "request_id": lambda attempt, name: make_deps(customer=name, request_id=uuid.uuid4().hex),
}


@pytest.mark.process
@pytest.mark.parametrize("field", CHANGES)
async def test_advice_for_a_new_loop_continues_the_recorded_one(framework, address, world, field):
    """Ann's loop is finished, and Bob's has stopped after its first tool."""
    case = world.case("refund", "email")
    spec = AgentSpec(case.base_url, [tool(case, "refund"), tool(case, "email")])

    async def handler(run):
        await framework.run(spec, MESSAGE, CHANGES[field](run.attempt, "ann"))
        case.faults["turn 2"] = [500] * (run.attempt == 1)
        await framework.run(spec, MESSAGE, CHANGES[field](run.attempt, "bob"))

    async with triggered(address, handler) as job:
        why = await read_hold(job)
        assert f"'support' has started a new loop, because it has another value of {framework.DATA}.{field}." in why
        assert "deploy that, and then settle this as completed" in why
        assert "work list" not in why
        assert (case.turns, case.done) == ([1, 2, 3, 1, 1], ["email", "refund", "refund"])
        spec.varies = read_varies(why)
        await settle_as_completed(job)
    assert (case.turns[5:], case.done) == ([2, 3], ["email", "email", "refund", "refund"])


@pytest.mark.process
async def test_advice_also_works_for_a_new_loop_without_tools(framework, address, world):
    case = world.case("refund")
    handler, spec = serving(framework, case, lambda attempt: CHANGES["request_id"](attempt, "ann"))
    case.before["turn 2"] = case.plan.clear
    async with triggered(address, handler) as job:
        why = await read_hold(job)
        assert "the handler has returned without reaching" in why
        spec.varies = read_varies(why)
        await settle_as_completed(job)
    assert (case.turns, case.done) == ([1, 2, 1], ["refund"])


@pytest.mark.parametrize("data", [None, {"customer": "ann"}], ids=["without dependencies", "with dependencies"])
async def test_new_field_in_the_first_message_is_offered_a_key(framework, world, data):
    case = world.case("refund")
    spec = AgentSpec(case.base_url, [tool(case, "refund")])

    async def handler(run):
        await framework.run(spec, str({"order": 2} | ({} if run.attempt == 1 else {"tier": "pro"})), data)
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, case.done) == ("held", ["refund"])
    assert "The agent 'support' has started a new loop" in ended.error
    assert "the adapter's key=" in ended.error
    assert "work list" not in ended.error


# ---- a second try in one attempt -------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_same", [True, False], ids=["same object", "new object"])
@pytest.mark.parametrize("item", ["tea", 0.5])
async def test_second_try_repeats_no_effect(framework, world, item, is_same):
    case = world.case("refund", turn_2=[400])
    shop_url = case.shop_url

    async def handler(run):
        def refund(case: str, note: str) -> str:
            """Refund an order."""
            deps.refunded.append(item)
            return post(shop_url, "refund", note)

        spec = AgentSpec(case.base_url, [refund])
        deps = make_deps(refunded=[])
        with contextlib.suppress(Exception):
            await framework.run(spec, MESSAGE, deps)
        deps = deps if is_same else make_deps(refunded=[])
        await framework.run(spec, MESSAGE, deps)
        return deps.refunded

    ended = await testing.run(handler)
    assert (ended.state, case.turns, case.done) == ("succeeded", [1, 2], ["refund"]), ended.error
    assert ended.json() == [item]


async def test_next_customer_in_the_same_object_is_no_second_try(framework, world):
    case = world.case("refund", turn_2=[400])
    spec = AgentSpec(case.base_url, [tool(case, "refund")])

    async def handler(run):
        deps = make_deps(_customer="ann")
        with contextlib.suppress(Exception):
            await framework.run(spec, MESSAGE, deps)
        deps._customer = "bob"
        await framework.run(spec, MESSAGE, deps)

    ended = await testing.run(handler)
    assert (ended.state, case.turns, case.done) == ("held", [1], ["refund"])


# ---- the variables of tools without a decorator ----------------------------------------------------------------------


@pytest.mark.process
async def test_varies_cures_the_hold_for_a_variable(framework, address, world):
    case = world.case("refund")
    shop_url = case.shop_url
    spec = AgentSpec(case.base_url)

    async def handler(run):
        request_id = uuid.uuid4().hex

        def refund(case: str, note: str) -> str:
            """Refund an order."""
            return post(shop_url, "refund", request_id)

        spec.tools = [refund]
        await framework.run(spec, MESSAGE)
        fail_first(run)

    async with triggered(address, handler) as job:
        spec.varies = read_varies(await read_hold(job))
        await settle_as_completed(job)
    assert (spec.varies, case.turns, case.done) == ("request_id", [1, 2], ["refund"])


def make_recording_tools():
    calls = []

    def refund(case: str, note: str) -> str:
        """Refund an order."""
        calls.append("refund")
        return "done"

    def email(case: str, note: str) -> str:
        """Write to the customer."""
        calls.append("email")
        return "done"

    return [refund, email], calls


@pytest.mark.parametrize("is_new_process", [False, True])
async def test_older_tools_may_record_their_calls(framework, world, is_new_process, caplog):
    case = world.case("refund", "email")
    first = make_recording_tools()
    second = make_recording_tools() if is_new_process else first

    async def handler(run):
        tools, _ = first if run.attempt == 1 else second
        await framework.run(AgentSpec(case.base_url, tools), MESSAGE)
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, first[1], case.turns) == ("succeeded", ["refund", "email"], [1, 2, 3]), ended.error
    assert "does not restore" not in caplog.text


async def test_tool_that_the_run_has_registered_is_not_older(framework, world):
    case = world.case("refund")
    spec = AgentSpec(case.base_url)

    async def handler(run):
        spec.tools, calls = make_recording_tools()
        await framework.run(spec, MESSAGE)
        fail_first(run)
        return calls

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, "has changed calls" in ended.error) == ("held", True), ended
