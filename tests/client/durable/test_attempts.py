"""The outcome of one try of an effect says nothing about its earlier tries."""

import pytest

pytestmark = pytest.mark.process


async def test_later_rejection_keeps_the_earlier_doubt(start, style, mail):
    mail.faults = {"ann": [500, 429]}
    send = style.effect(lambda text: mail.send("ann"), name="send", in_doubt="repeat")

    async def handler(run):
        await send("Hello" if run.attempt < 3 else "Good morning")

    async with start(handler, attempts_max=3) as job:
        await job.doubt()
    assert mail.received == ["ann"]
