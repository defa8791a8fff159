"""Turns the overview into the entries of ``tenure status``: one sentence, the work concerned, and one command."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from sidecar.cli.budgets import raise_command
from sidecar.cli.cluster import nodes
from sidecar.cli.cluster.attention import REASON, format_pattern, format_states, list_groups
from sidecar.cli.cluster.replicas import advise_on_replica
from sidecar.cli.elections import describe_problem
from sidecar.cli.jobs.review import format_cause
from sidecar.cli.terminal.lease_helpers import format_command
from sidecar.cli.terminal.stubs import election_pb2, lease_pb2, overview_pb2, switch_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display
from sidecar.text.brief_errors import brief_error
from sidecar.text.frozen import older_sidecars
from sidecar.text.redacted import HIDDEN

SWITCHES_MAX = 3
_STOPPED = {"pause": "paused", "drain": "draining", "kill": "killed"}


class Entry(NamedTuple):
    sentence: str
    command: str
    note: str = ""  # which work it is, or what no command can do


class Problems:
    def __init__(self, target: Target, now: overview_pb2.GetOverviewResponse) -> None:
        self._target = target
        self._flags = target.connection_flags
        self._now = now

    def count(self) -> int:
        if self._now.HasField("verdict"):
            return self._now.verdict.problems
        # A sidecar before release 0.7.0 sends no count.
        others = sum(len(entries) + max(0, unlisted) for entries, unlisted in self.by_kind())
        return others + nodes.is_own_unavailable(self._now)

    def by_kind(self) -> Iterator[tuple[list[Entry], int]]:
        """Yield the entries of each kind in the order of repair, with the number that the sidecar has left out."""
        now = self._now
        yield list(self._nodes()), 0
        budgets = self._total(overview_pb2.ATTENTION_KIND_BUDGETS)
        yield list(self._idle_budgets()), budgets.count - len(budgets.names)
        elections = list(map(self._election, now.troubled_elections))
        yield elections, self._total(overview_pb2.ATTENTION_KIND_ELECTIONS).count - len(elections)
        sessions = {each.replica.session_id for each in now.sick_replicas}
        replicas = list(map(self._replica, now.sick_replicas))
        yield replicas, self._total(overview_pb2.ATTENTION_KIND_REPLICAS).count - len(sessions)
        groups = list_groups(now)
        for cause in dict.fromkeys(each.example.cause for each in groups):
            yield [self._group(each) for each in groups if each.example.cause == cause], 0
        yield [], (now.groups_total or now.troubled_total) - len(groups)
        yield list(self._approvals()), 0

    def switches(self) -> list[Entry]:
        """Return entries for the active switches, except for an automatic pause that is listed as a problem."""
        now = self._now
        if len(now.switches) > SWITCHES_MAX:
            count = now.switches_total or len(now.switches)
            return [Entry(f"{count} switches are stopping work.", f"tenure switch ls{self._flags}")]
        paused = (each for each in now.groups if each.example.cause == overview_pb2.JOB_CAUSE_AUTOMATIC_PAUSE)
        listed = {(group.example.tenant, name) for group in paused for name in group.names}
        return [self._switch(each) for each in now.switches if (each.tenant, each.job) not in listed]

    def _total(self, kind: int) -> overview_pb2.Attention:
        return next((each for each in self._now.attention if each.kind == kind), overview_pb2.Attention())

    def _name(self, tenant: str, name: str) -> str:
        """Return a name for a command, with its tenant only if the shell would not select that anyway."""
        needs_tenant = self._target.tenant_flag(tenant) or name.startswith("-")
        return display.pasteable(f"{tenant}/{name}" if needs_tenant else name)

    def _nodes(self) -> Iterator[Entry]:
        now = self._now
        for node in filter(nodes.is_unavailable, now.nodes):
            if node.node_id == now.status.node_id:  # The verdict covers this node.
                continue
            clauses = filter(None, (nodes.describe_state(node), nodes.describe_majority(now, node)))
            sentence = f"Node {node.node_id} is {'; '.join(clauses)}."
            command = "status --all -o wide" if node.connected else "cluster members"
            yield Entry(sentence, f"tenure {command}{self._flags}", _as_sentence(nodes.advise(now, node)))

    def _idle_budgets(self) -> Iterator[Entry]:
        """Yield the exhausted budgets that no group of jobs names."""
        named = set(map(_budget_of, self._now.groups))
        for full_name in self._total(overview_pb2.ATTENTION_KIND_BUDGETS).names:
            tenant, _, name = full_name.rpartition("/")
            if (tenant, name) not in named:
                yield Entry(
                    f"Budget {full_name.removeprefix('default/')} is exhausted.", self._budget_command(tenant, name)
                )

    def _budget_command(self, tenant: str, name: str) -> str:
        budget = next((each for each in self._now.budgets if (each.tenant, each.name) == (tenant, name)), None)
        # An unconfirmed cost may need settling instead of a raise, and 'budget show' offers both.
        if budget is not None and not any(use.in_doubt for use in budget.uses):
            return raise_command(self._target, budget)
        scope = self._target.tenant_flag(tenant) if tenant else " --fleet"
        return f"tenure budget show {display.quote(name)}{scope}{self._flags}"

    def _election(self, lease: lease_pb2.Lease) -> Entry:
        facts = dict(describe_problem(self._target, lease))
        evidence = _cite(facts.get("error") or facts.get("detail", ""))
        cause = display.one_line(older_sidecars.brief_election_cause(lease.election))
        history = format_command(self._target, "get", lease.tenant, lease.name)
        # Retiring would only silence the alarm, so it is left to 'lease get'.
        command = facts.get("release", history)
        name = self._name(lease.tenant, lease.name)
        return Entry(f"In election {name}, {cause}{evidence}.", command, _as_sentence(facts["action"]))

    def _replica(self, sick: election_pb2.SickReplica) -> Entry:
        sentence = f"Replica {older_sidecars.brief_sickness(sick)}{_cite(sick.error or sick.stall.detail)}."
        # 'explain' would start with the job's latest occurrence, which another replica may have finished.
        return Entry(sentence, f"tenure status --all -o wide{self._flags}", _as_sentence(advise_on_replica(sick)))

    def _group(self, group: overview_pb2.JobGroup) -> Entry:
        job = group.example
        call = group.example_detail and f"{group.doubt.function or 'an effect'} ({group.example_detail})"
        work = ": ".join(filter(None, (job.name if group.count > 1 else "", job.payload_excerpt, call)))
        note = f"{'For' if group.occurrences == 1 else 'Such as'} {work}" if work else ""
        if others := [name for name in group.names if name != job.name]:
            unnamed = group.count - 1 - len(others)
            note += f"; also {', '.join(others)}" + (f" and {unnamed} more" if unnamed > 0 else "")
        if job.cause == overview_pb2.JOB_CAUSE_NO_WORKER and not note:
            note = "Start its agent."
        if job.cause == overview_pb2.JOB_CAUSE_BUDGET_EXHAUSTED:
            command = self._budget_command(*_budget_of(group))
        else:
            command = self._group_command(group) + self._flags
        return Entry(group.sentence or _compose_sentence(group), command, note)

    def _group_command(self, group: overview_pb2.JobGroup) -> str:
        job = group.example
        name = self._name(job.tenant, job.name)
        jobs = name if group.count == 1 else self._name(job.tenant, format_pattern(group))
        # Without the time, it would show the latest occurrence, which may have succeeded.
        explain = f"tenure explain {name} {times.rfc3339(job.due_wall_ms)}"
        if group.HasField("doubt"):
            if group.occurrences == 1:
                return explain
            cause = format_cause(group.doubt.call_hold or group.doubt.cause)
            kind = f"--function {display.pasteable(group.doubt.function)} --cause {cause}"
            return f"tenure dedup resolve {kind}{self._target.tenant_flag(job.tenant)}"
        if job.condition == overview_pb2.JOB_CONDITION_HELD:
            return f"tenure job held {jobs}"
        if job.cause == overview_pb2.JOB_CAUSE_AUTOMATIC_PAUSE:
            if group.count == 1:
                return f"tenure resume {jobs} --id {job.switch_id} {REASON}"
            # A pattern can also match jobs that an operator stopped on purpose.
            return f"tenure resume {jobs} --dry-run"
        if group.retry_states and not job.at_most_once and (job.failed_triggers > 1 or group.count > 1):
            selection = f"{jobs} --all" if group.count == 1 else jobs
            return (
                f"tenure job retry {selection} --state {format_states(group)} --since {group.since_wall_ms} --dry-run"
            )
        if job.due_wall_ms and job.cause != overview_pb2.JOB_CAUSE_BUDGET_MISSING:
            return explain
        return f"tenure job show {name}"

    def _approvals(self) -> Iterator[Entry]:
        if not self._now.approvals:
            return
        first = self._now.approvals[0]
        count = self._now.approvals_total
        job = self._name(first.tenant, first.job)
        work = f"call of {first.function} in {job}" if first.function else f"run of {job}"
        outcome = "approved" if display.enum(first, "otherwise") == "approve" else "rejected"
        end = f"is {outcome} unless you decide by {display.wall(first.deadline_wall_ms)[:16]} UTC"
        if count > 1:
            sentence = f"{count} approvals are pending; the first, for a {work}, {end}."
            yield Entry(sentence, f"tenure approval ls --all-tenants{self._flags}")
        else:
            command = f"tenure approval show {self._name(first.tenant, first.approval_id)}{self._flags}"
            yield Entry(f"A {work} awaits approval, and {end}.", command)

    def _switch(self, switch: switch_pb2.Switch) -> Entry:
        if switch.job:
            scope = self._name(switch.tenant, switch.job)
        else:
            scope = f"Tenant {switch.tenant}" if switch.tenant else "The fleet"
        sentence = f"{scope} is {_STOPPED[display.enum(switch, 'mode')]}{_cite(switch.reason)}."
        return Entry(sentence, f"tenure switch show {switch.switch_id}{self._flags}")


def _budget_of(group: overview_pb2.JobGroup) -> tuple[str, str]:
    return "" if group.fleet_budget else group.example.tenant, group.budget


def _compose_sentence(group: overview_pb2.JobGroup) -> str:
    """Describe a group of a sidecar before release 0.6.0, which sends no sentence."""
    job = group.example
    jobs = f"{job.tenant}/{job.name}" if group.count == 1 else f"{group.count} jobs of {job.tenant}"
    count = f"{display.pluralize(group.occurrences, 'occurrence')} of " if group.occurrences else ""
    return f"{count}{jobs}: {group.summary or job.explanation}{_cite(group.example_error)}."


def _cite(error: str) -> str:
    return "" if error in ("", HIDDEN) else f" ({brief_error(error)})"


def _as_sentence(clause: str) -> str:
    return f"{clause[0].upper()}{clause[1:]}."
