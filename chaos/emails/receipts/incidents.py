"""The incidents that occur while receipt emails are queued, and the operator's response to each.

Each incident starts with a new batch of triggers for both jobs (EU and US). A job runs one occurrence at a time. So
when the model server blocks one draft, the rest of that job's batch stays queued.

The steps wait for conditions, never for a fixed time. They do not wait for a receipt to succeed. If Tenure drops a
receipt, the scenario continues and the verdict reports the loss.
"""

from __future__ import annotations

import asyncio
import json
import shlex
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import tenure

from chaos.emails.fleet import Fleet
from chaos.emails.on_call import follow_advice, read_advice
from chaos.emails.receipts.agent import EU, JOBS, TOKENS_PER_RUN, US
from chaos.emails.receipts.queue import OccurrenceId, Queue, due_time
from chaos.emails.receipts.servers import ReceiptServers
from chaos.emails.receipts.verdict import Case, Period, Receipts
from chaos.emails.shell import Shell
from sidecar.dev.errors import DevError

BUDGET = "postage"
# The scenario searches the output of `tenure explain` for this text to detect that the budget is spent. The text does
# not appear while other runs have only reserved the budget.
BUDGET_EXHAUSTED = "new window"
POLL_S = 0.05
# The scenario gives up after waiting this long for any one condition.
WAIT_MAX_S = 90.0
UNFINISHED = ("pending", "running", "retrying")
JOB_SPEC = {
    "owner": "billing",
    "runbook_url": "https://example.org/runbooks/receipts",
    "schedule": "manual",
    "retry": {"attempts_max": 2, "initial": "100ms", "max": "100ms"},
    "budget": BUDGET,
    "estimated_tokens": TOKENS_PER_RUN,
}


class Incidents:
    def __init__(self, fleet: Fleet, servers: ReceiptServers, shell: Shell, directory: Path, batch_size: int) -> None:
        self._fleet = fleet
        self._servers = servers
        self._shell = shell
        self._directory = directory
        self._batch_size = batch_size
        self._receipts = Receipts()
        self._queue = Queue(fleet.addresses, self._receipts.accepted, batch_size)
        # The operator never resolves this customer's receipt, so `tenure job held` must still list it at the end.
        self._left_for_review = ""

    async def run(self) -> Receipts:
        """Go through all incidents, stop the agents, and return the evidence."""
        backup = self._directory / "state.backup"
        try:
            async with self._queue.open_client():
                await self._exhaust_budget()
                await self._switch_off("pause", Case.PAUSE)
                await self._switch_off("drain", Case.DRAIN)
                await self._fail_and_retry()
                blocked = await self._back_up_and_continue(backup)
            await self._fleet.restore(backup)
            # Let the model server return the blocked draft. The old cluster started that run before the restore, so its
            # agent must not send the email, although the agent is still alive.
            self._servers.release(blocked)
            async with self._queue.open_client():
                await self._repair_after_restore()
            await self._fleet.drain()
            self._receipts.held = await self._list_held()
        except (DevError, tenure.TenureError) as error:
            self._receipts.problems.append(f"the receipts did not finish: {error}")
        self._receipts.sent = Counter(email.customer for email in self._servers.emails)
        return self._receipts

    async def _exhaust_budget(self) -> None:
        """Trigger twice as many receipts as the budget allows.

        The budget has the policy ``when_spent: skip``, which applies to scheduled occurrences and
        must not drop triggers.
        """
        budget = {"name": BUDGET, "tokens": f"{self._batch_size * TOKENS_PER_RUN}/month", "when_spent": "skip"}
        definitions = {"budgets": [budget], "jobs": [{"name": job, **JOB_SPEC} for job in JOBS]}
        file = self._directory / "receipts.yaml"
        await asyncio.to_thread(file.write_text, json.dumps(definitions))
        await self._shell.tenure(f"job apply -f {shlex.quote(str(file))}")
        await self._queue.submit(self._queue.new_batch())
        async for _ in self._poll("the budget is exhausted"):
            unfinished = await self._queue.find(*UNFINISHED)
            explanations = await asyncio.gather(*map(self._queue.explain, unfinished))
            if not unfinished or any(BUDGET_EXHAUSTED in each for each in explanations):
                self._receipts.cases[Case.BUDGET] = len(unfinished)
                break
        await self._shell.tenure(f"budget raise {BUDGET} --tokens 10M --for 1d --reason 'more orders than planned'")
        await self._finish_queue()

    async def _switch_off(self, command: str, case: Case) -> None:
        """Pause or drain the fleet while each job has one active run and a queue. Resume when those runs have ended."""
        batch = await self._submit_blocked()
        await self._shell.tenure(f"{command} --fleet --reason maintenance")
        for first, *_ in batch.values():
            self._servers.release(first)
        await self._wait_until_none("running")
        self._receipts.cases[case] = len(await self._queue.find("pending"))
        # This command records the queue in the transcript. It also takes long enough that a run that wrongly ignores
        # the pause or drain would send its email.
        await self._shell.tenure("job occurrences --state pending")
        self._require_unsent([each for _, *queued in batch.values() for each in queued], f"during the {command}")
        await self._shell.tenure("resume --fleet --reason 'maintenance is over'")
        await self._finish_queue()

    async def _fail_and_retry(self) -> None:
        await self._submit_during_outage()
        await self._shell.tenure("job retry 'receipts-*' --state failed --yes --reason 'the mail server is back'")
        await self._finish_queue()

    async def _back_up_and_continue(self, backup: Path) -> str:
        """Save a backup that contains failed, running and queued receipts. Then let only the EU job continue.

        Return the customer whose blocked draft keeps the US job waiting.
        """
        failed = await self._submit_during_outage()
        queued = await self._submit_blocked()
        await self._shell.tenure(f"backup save {shlex.quote(str(backup))}")
        self._queue.period = Period.BEFORE_RESTORE
        self._servers.release(queued[EU][0])
        await self._queue.submit(self._queue.new_batch())
        retried = self._queue.ids[failed[EU][0]]
        self._left_for_review = failed[EU][-1]
        due = due_time(retried.due_wall_ms).isoformat(timespec="milliseconds")
        await self._shell.tenure(f"job retry {EU} {due} --sequence {retried.sequence} --reason urgent")
        await self._wait_until_none(*UNFINISHED, jobs=[EU])
        self._receipts.cases[Case.SENT_AFTER_BACKUP] = sum(map(self._servers.has_delivered, failed[EU] + queued[EU]))
        return queued[US][0]

    async def _repair_after_restore(self) -> None:
        """Retry all unsuccessful receipts, then resume the restored cluster.

        The US job has sent no email since the backup, so its retry uses ``--nothing-since-backup`` to skip the review.
        """
        self._queue.period = Period.AFTER_RESTORE
        unsent = [customer for customer in self._queue.ids if not self._servers.has_delivered(customer)]
        self._receipts.cases[Case.HELD] = len(await self._list_held())
        retry = "--all --yes --reason 'restored from the backup'"
        await asyncio.gather(
            self._shell.tenure(f"job retry {EU} {retry}"),
            self._shell.tenure(f"job retry {US} {retry} --nothing-since-backup"),
        )
        self._require_unsent(unsent, "before the restored cluster was resumed")
        await self._shell.tenure("resume --fleet --reason 'the restore is finished'")
        await self._queue.submit(self._queue.new_batch())
        await self._finish_queue()

    async def _submit_blocked(self) -> dict[str, list[str]]:
        """Submit a batch, and return it once the first run of each job waits for its draft."""
        batch = self._queue.new_batch()
        firsts = {customers[0] for customers in batch.values()}
        for first in firsts:
            self._servers.block(first)
        await self._queue.submit(batch)
        async for _ in self._poll("each job has started a run"):
            if firsts <= self._servers.drafts_requested:
                break
        return batch

    async def _submit_during_outage(self) -> dict[str, list[str]]:
        """Submit a batch while the mail server rejects all emails. Return the batch when its attempts are used up."""
        batch = self._queue.new_batch()
        self._servers.outage = True
        await self._queue.submit(batch)
        await self._finish_queue()
        self._servers.outage = False
        self._receipts.cases[Case.FAILED] += len(await self._queue.find("failed"))
        return batch

    async def _finish_queue(self) -> None:
        """Wait until the queue is empty.

        Resolve each email whose outcome is unknown with the command that ``job held`` prints.
        """
        async for _ in self._poll("the emails in doubt are settled"):
            await self._wait_until_none(*UNFINISHED)
            held = {OccurrenceId(x.job, x.due_wall_ms, x.sequence) for x in await self._queue.find("unknown")}
            if held <= {self._queue.ids.get(self._left_for_review)}:
                return
            listed = read_advice(await self._shell.tenure("job held -o wide"))
            advice = [each for each in listed if each.customer != self._left_for_review]
            settled = await follow_advice(self._shell, advice, self._servers.has_delivered)
            self._receipts.cases[Case.SETTLED_COMPLETED] += settled["completed"]
            self._receipts.cases[Case.SETTLED_RETRY] += settled["retry"]

    async def _list_held(self) -> set[str]:
        """Return the customers whose receipts ``tenure job held`` lists."""
        listed = json.loads(await self._shell.tenure("job held --json"))
        held = {OccurrenceId(each["job"], int(each["due_wall_ms"]), int(each["sequence"])) for each in listed}
        return {customer for customer, occurrence in self._queue.ids.items() if occurrence in held}

    def _require_unsent(self, customers: list[str], when: str) -> None:
        sent = filter(self._servers.has_delivered, customers)
        self._receipts.problems += [f"the receipt for {customer} was sent {when}" for customer in sent]

    async def _wait_until_none(self, *states: str, jobs: Sequence[str] = JOBS) -> None:
        async for _ in self._poll(f"no receipt is {' or '.join(states)}"):
            if not await self._queue.find(*states, jobs=jobs):
                return

    async def _poll(self, condition: str) -> AsyncIterator[None]:
        """Yield at short intervals. Raise DevError when the time is up or a process has crashed."""
        deadline = time.monotonic() + WAIT_MAX_S
        while time.monotonic() < deadline and not self._fleet.crashes:
            yield
            await asyncio.sleep(POLL_S)
        raise DevError(f"gave up waiting until {condition}")
