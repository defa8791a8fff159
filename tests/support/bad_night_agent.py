"""The agent of the bad night. Its arguments are the sidecar's address, its host name and the receiver's URL."""

from __future__ import annotations

import json
import sys

import aiohttp
import tenure

CARE_JOBS = [f"care-{customer}" for customer in ("acme", "birch", "cedar", "delta", "elm", "fjord")]


def serve(address: str, host: str, receiver: str) -> None:
    async def post(service: str, order: int) -> None:
        async with aiohttp.request("POST", f"{receiver}/{service}/{order}", raise_for_status=True):
            pass

    @tenure.effect(name="open_ticket")
    async def open_ticket(order: int) -> None:
        await post("tickets", order)

    @tenure.effect(name="send_email")
    async def send_email(order: int) -> None:
        await post("mail", order)

    @tenure.effect(name="refund")
    async def refund(order: int) -> None:
        await post("payments", order)

    @tenure.effect(name="book_pickup")
    async def book_pickup(order: int, note: str) -> None:
        await post("carrier", order)

    @tenure.step(name="track_parcel")
    async def track_parcel(order: int) -> None:
        await post("tracking", order)

    async def ship(order: int) -> None:
        # The author's mistake: on another host, this is another call.
        await book_pickup(order, f"booked by {host}")
        await track_parcel(order)

    @tenure.step(name="find_customer")
    async def find_customer(order: int) -> None:
        try:
            await post("crm", order)
        except aiohttp.ClientResponseError:
            raise LookupError(f"the CRM is closed for maintenance, so order {order} has no customer") from None

    calls = {"mail": send_email, "payments": refund, "carrier": ship, "crm": find_customer}

    async def care(run: tenure.Run) -> None:
        ticket = json.loads(run.payload)
        await open_ticket(ticket["order"])
        await calls[ticket["service"]](ticket["order"])

    async def summarize(run: tenure.Run) -> None:
        await open_ticket(json.loads(run.payload)["order"])
        run.spend(usd=2.5)

    agent = tenure.Agent("shop", address, slots=48, host=host, ttl_ms=10_000)
    for name in CARE_JOBS:
        agent.job(name)(care)
    agent.job("summarize")(summarize)
    agent.run()


if __name__ == "__main__":
    serve(*sys.argv[1:])
