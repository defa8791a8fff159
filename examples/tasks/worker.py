"""Runs every customer's tasks. It has only the agent role, so it can neither approve an email nor raise a budget."""

import asyncio

import tenure

# Many tasks are due together. With the default of one slot, they would wait for each other.
agent = tenure.Agent("task-worker", slots=32)
THINKING_S = 1.5


@tenure.step  # The run that continues after the approval reuses the text, and pays nothing.
async def write(run: tenure.Run, prompt: str) -> str:
    async with run.reserve(usd=0.05) as call:
        await asyncio.sleep(THINKING_S)  # A real worker calls a model here.
        call.settle(usd=0.02)
    return f"Your report for {run.due_local:%A}: {prompt}"


@tenure.effect(key="customer", approval=True, one_write=True)
async def send_email(customer: str, text: str) -> None:
    print(f"email to {customer}: {len(text)} characters", flush=True)


@agent.job("task:*")
async def task(run: tenure.Run) -> str:
    payload = run.json()
    await run.checkpoint("Writing the report")
    text = await write(run, payload["prompt"])
    if payload["email"]:
        await run.checkpoint("The report is ready to send")
        try:
            await send_email(payload["customer"], text)
        except tenure.ApprovalRejected:  # The customer has declined, or has not answered in time.
            return f"{text} (not emailed)"
    return text


if __name__ == "__main__":
    agent.run()
