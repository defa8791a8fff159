"""A daily digest for each customer, at 07:00 in the customer's own time zone.

python examples/customer_agent.py                       # serves all customers; run it on every replica
python examples/customer_agent.py add ann Asia/Tokyo    # at sign-up, or when the time zone changes
python examples/customer_agent.py remove ann
python examples/customer_agent.py list
"""

import asyncio
import sys

import tenure

# Customers in one time zone are due together. With the default of one slot, they would wait for each other.
agent = tenure.Agent("digests", strict=True, slots=32)


@tenure.step  # a retry reuses the text
async def write_digest(customer: str, day: str) -> str:
    return f"News for {customer} on {day}"  # a real agent calls a model here


@tenure.effect(key="customer", one_write=True)  # a retry sends no second email
async def send_email(customer: str, text: str) -> None:
    print(f"email to {customer}: {text}", flush=True)


@agent.job("digest-*")  # one handler for all customers, including those who sign up later
async def digest(run: tenure.Run) -> None:
    customer = run.json()["customer"]
    day = run.due_local.date().isoformat()  # the date in the customer's time zone
    await send_email(customer, await write_digest(customer, day))


async def manage(arguments: list[str]) -> None:
    match arguments:
        case ["add", customer, zone]:
            await agent.apply_job(
                f"digest-{customer}",
                schedule="0 7 * * *",
                zone=zone,
                payload={"customer": customer},
                owner="team-a",
                runbook_url="https://wiki.example/digest",
            )
        case ["remove", customer]:
            await agent.delete_job(f"digest-{customer}")
        case ["list"]:
            async for job in agent.list_jobs("digest-*"):
                print(f"{job.name}: {job.schedule_text}")
        case _:
            print(__doc__)


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(manage(sys.argv[1:]))
    else:
        agent.run()
