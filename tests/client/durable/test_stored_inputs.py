"""Where the digests of inputs are kept: in the record or beside the result, by their size."""

import contextlib
import functools

import pytest
import tenure
from tenure._session.records.attempts import RESULT_BYTES_MAX

from tests.client.durable.support import Log, fail_first, wait_for_doubts, wait_for_successes
from tests.client.durable.test_inputs import carry

pytestmark = pytest.mark.process

CUSTOMERS = pytest.mark.parametrize("second", ["ann", "bob"])


async def assert_held_unless_equal(job, second):
    if second == "ann":
        await job.reaches("SUCCEEDED")
    else:
        assert "has a stored outcome for another value" in (await job.doubt()).error


@CUSTOMERS
@pytest.mark.parametrize("how", ["self", "key", "closure"])
async def test_result_answers_only_its_customer(start, style, how, second):
    charged = Log()

    def charge(name):
        charged.append(name)
        return {"receipts": [[name]]}

    async def handler(run):
        receipt = await carry(how, style.effect, charge, "ann" if run.attempt == 1 else second)()
        assert receipt == {"receipts": [["ann"]]}
        fail_first(run)

    async with start(handler) as job:
        await assert_held_unless_equal(job, second)
    assert charged == ["ann"]


@CUSTOMERS
@pytest.mark.parametrize("is_caught", [False, True])
@pytest.mark.parametrize("how", ["self", "key", "closure"])
async def test_timeout_is_repeated_only_for_its_customer(start, style, how, is_caught, second):
    charged = Log()

    def charge(name):
        charged.append(name)
        if len(charged) == 1:
            raise TimeoutError

    async def handler(run):
        effect = functools.partial(style.effect, in_doubt="repeat")
        with contextlib.suppress(TimeoutError if is_caught else ()):
            await carry(how, effect, charge, "ann" if run.attempt == 1 else second)()

    async with start(handler) as job:
        await assert_held_unless_equal(job, second)
    assert charged == ["ann"] * (2 if second == "ann" else 1)


@CUSTOMERS
@pytest.mark.parametrize("how", ["self", "closure"])
async def test_later_occurrence_gets_only_its_customers_result(start, style, how, second):
    charged = Log()
    names = ["ann", second]

    def decorate(function, **options):
        return style.effect(function, key=lambda *_: 7, scope="job", **options)

    async def handler(run):
        await carry(how, decorate, lambda name: charged.extend([name]), names.pop(0))()

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
        await job.client.trigger_job(job.name)
        await (wait_for_successes(job, 2) if second == "ann" else wait_for_doubts(job))
    assert charged == ["ann"]


async def test_lookup_finds_the_try_that_it_has_taken_over(start, style):
    runs = []
    bank = {}

    def find(order):
        return bank.get(runs[-1].key(f"refund-{order}"))

    @style.effect(key="order", scope="job", in_doubt=find)
    def refund(order):
        bank[runs[-1].key(f"refund-{order}")] = "receipt"
        raise TimeoutError

    async def handler(run):
        runs.append(run)
        before = run.key("other")
        receipt = await refund(7)
        assert run.key("other") == before != runs[0].key("other")
        return receipt

    async with start(handler, attempts_max=1) as job:
        await job.ended()
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 1)
    assert list(bank) == [runs[0].key("refund-7")]


LARGE = {
    "text at the limit": "a" * (RESULT_BYTES_MAX - len('""')),
    "lists": [[]] * (RESULT_BYTES_MAX // 4),  # They take much more space beside the digests.
}


@CUSTOMERS
@pytest.mark.parametrize("result", LARGE)
async def test_digests_never_cost_an_effect_its_result(start, style, result, second):
    exported = []
    export = style.effect(lambda order, to: exported.append(to) or LARGE[result], name="export", key="order")

    async def handler(run):
        if await export(7, "ann" if run.attempt == 1 else second) != LARGE[result]:
            raise tenure.Permanent("another result")
        fail_first(run)

    async with start(handler) as job:
        await assert_held_unless_equal(job, second)
    assert exported == ["ann"]


@pytest.mark.parametrize(("spare", "drafts"), [(0, ["ann", "ann", "bob"]), (1_000, ["ann", "bob"])])
async def test_step_is_never_stored_without_its_digests(start, style, spare, drafts):
    drafted = []

    @style.step(key="order")
    def draft(order, to):
        drafted.append(to)
        return to.ljust(RESULT_BYTES_MAX - len('""') - spare)

    async def handler(run):
        text = await draft(7, "ann" if run.attempt < 3 else "bob")
        if run.attempt < 3:
            raise ValueError("later")
        return text.strip()

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).result == b"bob"
    assert drafted == drafts
