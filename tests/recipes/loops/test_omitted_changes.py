"""Each framework's ordinary dependencies pass an approval, and an omitted change is held."""

import asyncio
import dataclasses
import logging
import pathlib

import httpx
import openai
import pytest
import tenure
from tenure import testing

from tests.client.durable.support import Log
from tests.recipes.loops.spec import AgentSpec


@dataclasses.dataclass
class Desk:
    http: httpx.Client
    model: openai.OpenAI
    directory: pathlib.Path
    log: logging.Logger
    api_key: str = "hunter2"
    notes: list = dataclasses.field(default_factory=list)
    requests: int = 0


@pytest.mark.parametrize("mode", ["async", "stream", "sync"])
@pytest.mark.parametrize("field", ["booking_id", "booking_token"])
async def test_only_an_omitted_change_is_held(framework, world, mode, field, caplog):
    case = world.case("book", "confirm")
    transport = httpx.MockTransport(lambda _: httpx.Response(200, json={"data": []}, headers={"set-cookie": "a=1"}))
    http = httpx.Client(transport=transport)
    confirmed = Log()

    def prepare():
        model = openai.OpenAI(api_key="none", base_url=case.base_url)
        desk = Desk(http, model, pathlib.Path("a") / "b", logging.getLogger("desk"))

        @tenure.step
        def book(case: str, note: str) -> str:
            """Book a table."""
            desk.http.get("http://shop.test")
            desk.log.info("%s %s", str(desk.directory), desk.model.chat.completions)
            desk.notes.append(note)
            desk.requests += 1
            setattr(desk, field, "T1")
            return "booked"

        @tenure.effect(approval=True)
        def confirm(case: str, note: str) -> str:
            """Confirm the booking."""
            confirmed.append((getattr(desk, field, None), desk.requests))
            return "confirmed"

        return AgentSpec(case.base_url, [book, confirm], stream=mode == "stream"), "Book.", {"desk": desk}

    async def handler(_):
        await framework.run(*prepare())

    if mode == "sync":
        ended = await asyncio.to_thread(testing.run, lambda _: framework.run_sync(*prepare()))
    else:
        ended = await testing.run(handler)

    if field == "booking_id":
        assert (ended.state, confirmed, case.turns) == ("succeeded", [("T1", 1)], [1, 2, 3]), ended.error
        assert "does not restore" not in caplog.text
    else:
        assert (ended.state, confirmed, case.turns, ended.approval_requests) == ("held", [], [1, 2], ())
        assert ".desk.booking_token, which" in ended.error
