"""A simulated administrator, who sends the commands that agents, workers and operators do not.

It manages tokens, webhooks, trust and the cluster's limits, and deploys jobs from files and from code. It also reports
deliveries and late jobs in place of the leader's notifier. Its calls have an author, so they fill the audit log.
In every fourth seed, it also plays the replicas of a few elections.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from chaos.sim import thresholds
from chaos.sim.actors.agents import CALL_TIMEOUT_MS, Step, Wait
from chaos.sim.actors.operators import MANUAL, Operator
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.sidecar import TENANT, TENANTS, CoreProcess, limits_of
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, World
from scripts import releases
from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs.specification import ApprovalPolicy, JobSpec, WebhookTargets
from sidecar.core.kernel.costs import Unit
from sidecar.core.kernel.defaults import as_of_level
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Done, LeaseGranted, SessionOpened

_TARGETS = ("https://hooks.example/sim", f"https://events.pagerduty.com/v2/enqueue?routing_key={'0' * 32}")
_JOBS = ("deployed1", "deployed2")  # They are never due, and nobody triggers them.
_REASON = "routine maintenance"


class Administrator(Operator):
    def __init__(self, world: World, checker: HistoryChecker) -> None:
        super().__init__(world, checker, "admin", [])
        self._signed: dict[str, Any] = {"actor": self.name, "reason": _REASON}
        self._token_names = [""]
        self._last_election: dict[str, Any] = {}
        self._sequences = itertools.count(1)  # An acquire can return a term that has already stored a checkpoint.

    def _live(self) -> Step:
        world = self._world
        chores = [self._create_tokens, self._revoke_token, self._audit, self._trust_patterns, self._apply_file]
        chores += [self._define_in_code, self._delete_jobs, self._set_webhooks, self._report_late, self._add_links]
        # A few chores that recur reach deeper states than all of them once.
        chores = [*world.rng.sample(chores, 4), self._deliver]
        self._run(self._lower_limits(), self._life, background=True)
        if world.seed % 4 == 3:
            chores += [self._hold_election] * 3
        if world.seed % 8 == 6:
            chores.append(self._report_nodes)
        yield from self._set_webhooks()
        while not world.calm:
            yield self._sleep(world.between(0, SECOND))
            yield from world.rng.choice(chores)()
        while not self.finished:
            yield self._sleep(SECOND)
        if self._last_election:  # A retirement succeeds only once the replicas' sessions have expired.
            yield self._sleep(4 * SECOND)
            yield from self._call(c.RetireElection(**self._last_election, **self._signed))

    def _send_command(self, sidecar_host: Host, command: c.Command, key: c.RequestKey | None) -> Wait:
        role = self._world.rng.choice((Role.AGENT, Role.ADMIN, Role.ADMIN))
        by = Author(self.name, role, "sim", type(command).__name__) if hasattr(command, "actor") else None

        def sidecar_call(process: CoreProcess, answer: Callable[[Any], None]) -> None:
            process.submit(command, key, CALL_TIMEOUT_MS, answer, by=by)

        return lambda done: self._send(sidecar_host, sidecar_call, CALL_TIMEOUT_MS, done)

    def _lower_limits(self) -> Step:
        """Apply a few of the seed's limits for some seconds. All of them at once would leave the others no work."""
        world = self._world
        usual = limits_of(world.shape)
        drawn = list(thresholds.draw(world.seed, thresholds.LIMITS).items())
        yield self._sleep(world.between(world.shape.duration_us // 5, world.shape.duration_us * 4 // 5))
        if drawn and not world.calm:
            lowered = dict(world.rng.sample(drawn, min(4, len(drawn))))
            world.note(self.name, f"lowers limits: {lowered}")
            # Like a real leader, send no field that a node's release lacks.
            level = releases.level_of(world.shape.release) if world.shape.release else LEVEL
            yield from self._call(c.SetLimits(limits=as_of_level(level, replace(usual, **lowered))), idempotent=True)
            yield self._sleep(world.between(2 * SECOND, 5 * SECOND))
            while not isinstance((yield from self._call(c.SetLimits(limits=usual), idempotent=True)), Done):
                yield self._sleep(200 * MILLISECOND)
        self.finished = True

    def _any_scope(self) -> str:
        return self._world.rng.choice(("", *TENANTS))

    # ---- access

    def _create_tokens(self) -> Step:
        for _ in range(self._world.between(1, 4)):
            name = self._new_name("token")
            creator = self._token_names[-1] if self._world.chance(800) else ""
            command = c.CreateToken(
                tenant=TENANT, name=name, digest=name.encode(), role=Role.ADMIN, creator=creator.encode(),
                expires_after_ms=self._world.between(1_000, 20_000), **self._signed,
            )  # fmt: skip
            yield from self._call(command)
            self._token_names.append(name)

    def _revoke_token(self) -> Step:
        rows = yield from self._read_state(lambda machine: machine.tokens())
        if not rows:
            yield from self._create_tokens()
            return
        name = self._world.rng.choice(rows).name
        yield from self._call(c.RevokeToken(tenant=TENANT, name=name, cascade=self._world.chance(300), **self._signed))

    def _audit(self) -> Step:
        yield from self._call(c.AuditOperation(tenant=self._any_scope(), **self._signed))

    def _trust_patterns(self) -> Step:
        pattern = self._world.rng.choice(("*", "plain*", "deployed*"))
        notify = self._world.rng.choice(("", *_TARGETS))
        yield from self._call(c.TrustApprovalPattern(tenant=TENANT, name=pattern, notify=notify, **self._signed))

    def _add_links(self) -> Step:
        rows = yield from self._read_state(lambda machine: list(machine.approvals(TENANTS)))
        for row in (rows or [])[:1] * self._world.between(1, 3):
            digest = self._new_name("link").encode()
            link = c.AddApprovalLink(tenant=row.tenant, approval=row.question.approval, digest=digest, **self._signed)
            yield from self._call(link)

    # ---- deployments

    def _draw_spec(self) -> JobSpec:
        return JobSpec(
            owner="sim", runbook_url="https://runbooks.example/sim", schedule=MANUAL,
            priority=self._world.between(0, 5), approval=ApprovalPolicy(notify=_TARGETS[0]),
        )  # fmt: skip

    def _apply_file(self) -> Step:
        world = self._world
        jobs = tuple(c.JobDefinition(tenant=TENANT, name=name, spec=self._draw_spec()) for name in _JOBS)
        # The limit and the budget have a tenant of their own, so that they leave room for those of the operators.
        own: dict[str, Any] = {"tenant": "files", "name": f"file{world.between(1, 4)}", **self._signed}
        limit = c.SetSharedLimit(runs_max=world.between(0, 2), **own)
        budget = c.SetBudget(spec=BudgetSpec(caps=(Cap(Unit.TOKENS, Window.DAY, world.between(1, 99)),)), **own)
        apply = c.ApplyJobs(jobs=jobs, **self._signed)
        file = c.ApplyFile(tenant=TENANT, limits=(limit,), budgets=(budget,), jobs=apply, **self._signed)
        yield from self._call(file if world.chance(700) else apply)
        yield from self._call(c.TrustApprovalTarget(tenant=TENANT, name=_JOBS[0], notify=_TARGETS[0], **self._signed))

    def _define_in_code(self) -> Step:
        """Define jobs as a replica does that lives until its session expires."""
        world = self._world
        self._ttl_ms = world.between(500, 3_000)
        opened = yield from self._call(self._open_command(""))
        for _ in range(world.between(1, 3) if isinstance(opened, SessionOpened) else 0):
            command = c.DefineJob(
                tenant=TENANT, name=world.rng.choice(_JOBS), session=opened.session, spec=self._draw_spec(),
                replaces=world.chance(200),
            )  # fmt: skip
            yield from self._call(command)

    def _delete_jobs(self) -> Step:
        yield from self._define_in_code()
        for name in _JOBS:
            blocks = self._world.chance(500)
            yield from self._call(c.DeleteJob(tenant=TENANT, name=name, blocks_definitions=blocks, **self._signed))

    # ---- elections

    def _record_request(self, command: c.Command) -> int:
        return -1  # The linearizability checker models only transfers that take effect at once.

    def _hold_election(self) -> Step:
        """Campaign as two replicas that live until their sessions expire, and then try to retire the election."""
        world = self._world
        lease: dict[str, Any] = {"tenant": TENANT, "name": f"election{world.between(1, 3)}"}
        self._ttl_ms = world.between(1_000, 3_000)
        leader = yield from self._call(self._open_command(""))
        standby = yield from self._call(self._open_command(""))
        if isinstance(leader, SessionOpened) and isinstance(standby, SessionOpened):
            for _ in range(world.between(1, 4)):
                yield from self._lead(lease, leader.session, standby.session)
        if world.chance(500):
            yield from self._call(c.RetireElection(**lease, **self._signed))

    def _lead(self, lease: dict[str, Any], session: str, standby: str) -> Step:
        world = self._world
        spec = c.ElectionSpec(owner="sim" if world.chance(800) else "")
        granted = yield from self._call(c.AcquireLease(**lease, session=session, election=spec, steps_down=True))
        if not isinstance(granted, LeaseGranted):
            return
        self._last_election = lease
        held = lease | {"token": granted.token}
        stall = c.ReportedStall(world.rng.choice(list(c.StallCause)), lease["name"])
        yield from self._call(c.ReportStalls(tenant=TENANT, session=session, stalls=(stall,) * world.between(0, 1)))
        if world.chance(250):
            stop_ms = world.between(1, 2_000)
            yield from self._call(c.TransferLease(**held, to_session=standby, stop_timeout_ms=stop_ms, **self._signed))
        if world.chance(300):
            state = self._new_name("offset").encode()
            yield from self._call(
                c.CheckpointLease(**held, session=session, sequence=next(self._sequences), state=state)
            )
        if world.chance(850):
            end = c.TermEnd(world.between(0, c.TermEnd.SHUTDOWN))
            yield from self._call(c.ReleaseLease(**held, session=session, end=end))

    # ---- notifications

    def _set_webhooks(self) -> Step:
        hooks = WebhookTargets(*self._world.rng.choices(("", *_TARGETS), (1, 2, 4), k=3))
        yield from self._call(c.SetWebhooks(tenant=self._any_scope(), hooks=hooks, **self._signed))

    def _report_late(self) -> Step:
        jobs = yield from self._read_state(
            lambda machine: [machine.job(TENANT, name) for name in machine.jobs_with_history(TENANT, "", "")]
        )
        if job := self._world.rng.choice(jobs or [None]):
            late = c.ReportLate(tenant=TENANT, name=job.name, met_ms=job.met_ms, by_ms=self._world.true_wall_ms())
            yield from self._call(late, idempotent=True)

    def _report_nodes(self) -> Step:
        nodes = ("n1", "n2")[: self._world.between(0, 2)]
        report = c.ReportCertificates(nodes=nodes, reason=", ".join(nodes), has_expired=self._world.chance(300))
        yield from self._call(report, idempotent=True)
        voter = c.ReportVoter(node=f"n{self._world.between(1, 3)}", is_unavailable=bool(nodes))
        yield from self._call(voter, idempotent=True)

    def _deliver(self) -> Step:
        world = self._world
        rows = yield from self._read_state(lambda machine: list(machine.notifications.values()))
        if not rows:
            return
        row = world.rng.choice(rows)
        trouble = "status 503" if world.chance(400) else ""
        message = c.RecordMessage(sent=((row.number, row.tries, row.times),), trouble=trouble)
        delivery = c.RecordDelivery(number=row.number, tries=row.tries, trouble=trouble)
        yield from self._call(message if world.chance(700) else delivery, idempotent=True)
