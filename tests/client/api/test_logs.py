import asyncio
import io
import logging
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
from tenure import testing


@pytest.fixture
def logged():
    factory = logging.getLogRecordFactory()
    stream = io.StringIO()
    log = logging.getLogger("shop.orders")
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(tenure_job)s %(tenure_occurrence)s %(tenure_attempt)d %(message)s"))
    log.addHandler(handler)
    tenure.add_log_fields()
    yield log, stream
    log.removeHandler(handler)
    logging.setLogRecordFactory(factory)


def test_records_name_their_run_everywhere(logged):
    log, stream = logged

    async def in_loop(run):
        log.warning("task", extra={"job": "mine", "attempt": 9})
        await asyncio.get_running_loop().run_in_executor(None, log.warning, "executor")

    def in_thread(run):
        log.warning("thread")
        with ThreadPoolExecutor() as pool:
            pool.submit(log.warning, "pool")

    asyncio.run(testing.run(in_loop, job="report"))
    testing.run(in_thread, job="report")
    log.warning("outside")
    *inside, outside = stream.getvalue().splitlines()
    found = [re.fullmatch(r"report \d{4}-\S+\.\d{3}Z(?:#\d+)? 1 (\w+)", line)[1] for line in inside]
    assert found == ["task", "executor", "thread", "pool"]
    assert outside == "- - 0 outside" and tenure.log_fields() == {}


def test_second_call_adds_no_factory(logged):
    factory = logging.getLogRecordFactory()
    tenure.add_log_fields()
    assert logging.getLogRecordFactory() is factory
