"""The scripted operator. It sees only the output of ``tenure explain`` and the mail server's log.

For each email whose outcome is unknown, the operator checks the log. It then runs the matching command that ``explain``
printed, unchanged. It does the same for an email that is held because a deploy has changed it. It accepts a
new path only where a replica has continued a caught error in another language (`is_held_between_languages`).

Tenure also holds an occurrence for review when too many of its agents were lost. The operator resumes such an
occurrence with the printed ``tenure job retry`` command. The operator resumes no other held occurrence, because Tenure
must resume those automatically once all unknown outcomes are resolved.
"""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from chaos.emails.agent import JOB
from chaos.emails.languages import language_of
from chaos.emails.servers import Entry, Servers
from chaos.emails.shell import Shell

CUSTOMER = re.compile(r"[\w-]+@example\.\w+")
HEADING = re.compile(r"\s*(new call|in doubt) ")
COMMAND = re.compile(r"\s*(tenure dedup resolve .* --as (completed|retry)\b.*)")
ACCEPT_PATH = re.compile(r"tenure dedup resolve .* --as new-path\b.*")
NOT_REBUILT = re.compile(r"cannot\s+be\s+rebuilt")
EARLIER = re.compile(r"^earlier +\w+ \((\S+)\)", re.MULTILINE)
ATTEMPT = re.compile(r"Attempt \d+, (agent-\d+)")
RETRY_OCCURRENCE = re.compile(r"tenure job retry .*")
CRASH_LOOP = "its attempts were lost or handed back)"
FINAL_STATES = ("succeeded", "failed", "cancelled", "missed", "skipped")
JOB_SPEC = {
    "name": JOB,
    "owner": "marketing",
    "runbook_url": "https://example.org/runbooks/newsletter",
    "schedule": "manual",
    "retry": {"attempts_max": 50, "initial": "100ms", "max": "200ms"},
}


class Advice(NamedTuple):
    """A command that ``explain`` printed, and the customer that the output names above that command."""

    customer: str
    outcome: str
    command: str
    changed_path: bool  # the email was not tried, because an earlier call may have done its work


def read_advice(explanation: str) -> list[Advice]:
    advice = []
    customer = ""
    changed_path = False
    for line in explanation.splitlines():
        if heading := HEADING.match(line):
            changed_path = heading[1] == "new call"
        if command := COMMAND.fullmatch(line):
            advice.append(Advice(customer, command[2], command[1], changed_path))
        elif not EARLIER.match(line) and (named := CUSTOMER.search(line)):
            customer = named[0]
    return advice


async def follow_advice(shell: Shell, advice: list[Advice], has_delivered: Callable[[str], bool]) -> Counter[str]:
    """Run the commands that agree with the mail server's log. Count the successful ones by their --as value."""
    settled: Counter[str] = Counter()
    delivered = {each.customer: has_delivered(each.customer) for each in advice}
    for customer, outcome, command, _ in advice:
        if outcome == ("completed" if delivered[customer] else "retry"):
            succeeded, _ = await shell.run(command)
            settled[outcome] += succeeded
    return settled


def is_held_between_languages(explanation: str, fleet: str) -> bool:
    """Return whether a replica could not rebuild an error of the other language."""
    return fleet == "mixed" and NOT_REBUILT.search(explanation) is not None


def is_retry_between_languages(explanation: str, fleet: str, emails: Sequence[Entry]) -> bool:
    """Return whether a new call is held for an unreached email of the other language, whose key cannot excuse it."""
    earlier = EARLIER.search(explanation)
    if fleet != "mixed" or earlier is None:
        return False
    last_agent = ATTEMPT.findall(explanation)[-1]
    senders = (email.agent for email in emails if email.customer == earlier[1])
    return any(language_of(sender, fleet) != language_of(last_agent, fleet) for sender in senders)


class Operator:
    def __init__(self, shell: Shell, servers: Servers, eager: bool, fleet: str) -> None:
        """Create an operator.

        By default, the operator resolves unknown outcomes only when the occurrence is held for review. An ``eager``
        operator also resolves them while the agent is running.
        """
        self.settled: Counter[str] = Counter()
        self.changed_paths: set[str] = set()  # the recipients of the emails that were held as changed
        self.restarts = 0
        self.explanation = ""
        self._fleet = fleet
        self._shell = shell
        self._servers = servers
        self._eager = eager

    @property
    def state(self) -> str:
        """The state of the occurrence, from the first line of the latest explanation."""
        found = re.match(rf"\S*{JOB}: (\w+)", self.explanation)
        state = found[1] if found else "not started"
        return "unknown" if state in ("held", "outcome") else state  # "held for review" or "outcome unknown"

    async def start_job(self, customers: Sequence[str], file: Path) -> None:
        await asyncio.to_thread(file.write_text, json.dumps({"jobs": [{**JOB_SPEC, "payload_json": customers}]}))
        await self._shell.tenure(f"job apply -f {shlex.quote(str(file))}")
        await self._shell.tenure(f"job trigger {JOB} --reason 'send the newsletter'")

    async def review(self) -> None:
        """Run ``explain`` once and follow its advice. If a command fails, a later call gets the same advice again."""
        succeeded, output = await self._shell.run(f"tenure explain {JOB} -o wide")
        if not succeeded:
            return
        self.explanation = output
        if self.state != "unknown" and not self._eager:
            return
        advice = read_advice(output)
        changed = [x for x in advice if x.changed_path]
        doubts = [x for x in advice if not x.changed_path]
        if not is_retry_between_languages(output, self._fleet, self._servers.emails):
            self.changed_paths.update(each.customer for each in changed)
        await follow_advice(self._shell, changed, self._servers.has_delivered)
        self.settled += await follow_advice(self._shell, doubts, self._servers.has_delivered)
        printed = ACCEPT_PATH.search(output)
        if printed and is_held_between_languages(output, self._fleet):
            await self._shell.run(printed[0])
        why = output.partition("\nwhy ")[2].partition("\n")[0]
        if not advice and CRASH_LOOP in why and (printed := RETRY_OCCURRENCE.search(output)):
            command = printed[0].replace("'...'", "'agents are back'")
            succeeded, _ = await self._shell.run(command)
            self.restarts += succeeded
