"""Runs the email scenario once, and collects the evidence."""

from __future__ import annotations

import asyncio
import json
import time

from chaos.emails.fleet import Fleet
from chaos.emails.languages import Program
from chaos.emails.on_call import FINAL_STATES, Operator
from chaos.emails.plan import EDITOR, make_plan
from chaos.emails.receipts.incidents import Incidents
from chaos.emails.receipts.servers import ReceiptServers
from chaos.emails.servers import Servers
from chaos.emails.shell import Shell
from chaos.emails.verdict import Evidence
from sidecar.dev.state_dir import StateDir

REVIEW_INTERVAL_S = 0.5
# The scenario has no overall time limit. It gives up after this long without progress.
STALL_S = 90.0
# A batch of receipts has one receipt per job for every CUSTOMERS_PER_RECEIPT customers, but at least BATCH_MIN per job.
# The minimum is 3 because the EU job needs three failed receipts after the restore. One was sent since the backup, one
# was not, and one stays held for review.
CUSTOMERS_PER_RECEIPT = 20
BATCH_MIN = 3


async def run_scenario(
    folder: StateDir, customers: int, seed: int, without: str | None, eager: bool, languages: str
) -> Evidence:
    plan = make_plan(customers, seed)
    fleet = Fleet(folder, seed, languages)
    servers = Servers(plan.faults, fleet.strike)
    receipt_servers = ReceiptServers()
    receipts = None
    announces = languages == "python" and not without
    with folder.log("operator").open("w") as transcript:
        shell = Shell(fleet.addresses, transcript)
        operator = Operator(shell, servers, eager, languages)
        flags = [f"--without={without}"] if without else []
        flags += [f"--editor={EDITOR}"] if announces else []
        async with servers.listening(), receipt_servers.listening(), fleet.running([*servers.agent_arguments, *flags]):
            await operator.start_job(plan.customers, folder.root / "jobs.yaml")
            await _supervise(operator, servers, fleet)
            await fleet.drain()
            # Skip the second part (the receipts) if the run has already failed or is meant to fail.
            if operator.state == "succeeded" and not without and not fleet.crashes:
                await fleet.start_agents(Program.RECEIPTS, receipt_servers.agent_arguments)
                batch_size = max(BATCH_MIN, customers // CUSTOMERS_PER_RECEIPT)
                receipts = await Incidents(fleet, receipt_servers, shell, folder.root, batch_size).run()
    for name, entries in (("mail", servers.emails), ("model", servers.charges), ("receipts", receipt_servers.emails)):
        folder.log(name).write_text("".join(f"{json.dumps(entry._asdict())}\n" for entry in entries))
    to_customers = [email for email in servers.emails if email.customer != EDITOR]
    announcements = sum(email.customer == EDITOR for email in servers.emails)
    return Evidence(
        plan=plan,
        emails=to_customers,
        announcements=announcements if announces else None,
        charges=servers.charges,
        returned_drafts=fleet.returned_drafts(),
        injected=[*servers.injected, *fleet.injected],
        settled=operator.settled,
        changed_paths=operator.changed_paths,
        restarts=operator.restarts,
        state=operator.state,
        crashes=fleet.crashes,
        receipts=receipts,
    )


async def _supervise(operator: Operator, servers: Servers, fleet: Fleet) -> None:
    """Run the operator until the occurrence ends, a process crashes, or progress stalls."""
    progress = 0
    deadline = time.monotonic() + STALL_S
    while operator.state not in FINAL_STATES and not fleet.crashes and time.monotonic() < deadline:
        await asyncio.sleep(REVIEW_INTERVAL_S)
        await operator.review()
        latest = len(servers.emails) + len(servers.charges) + operator.settled.total()
        if latest > progress:
            progress = latest
            deadline = time.monotonic() + STALL_S
