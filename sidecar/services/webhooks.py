"""Sends test messages from this node, so that its allow list, signing keys and proxy are what is tested.

A test message bypasses the outbox. It is sent once, and the caller gets the result.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from tenure.v1 import tenant_pb2

from sidecar.core import commands
from sidecar.core.extensions.notifications.receivers import check_options
from sidecar.core.extensions.notifications.webhooks import is_job
from sidecar.core.jobs.specification import WebhookTargets, notify_of
from sidecar.core.kernel import field_bounds
from sidecar.duties.formats import Sender, render_test
from sidecar.duties.webhooks import Attempt, Webhooks
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Caller, allows_empty_tenant
from sidecar.services.calls.errors import Problem
from sidecar.services.jobs import job_gone
from sidecar.services.machine_resource import MachineResource
from sidecar.services.translate import webhooks
from sidecar.text.redacted import HIDDEN, hide_url


class TestMessages(MachineResource):
    def _set_up(self) -> None:
        self._webhooks = Webhooks(
            self._runtime.settings.hooks_allowed, self._runtime.settings.hooks_key, self._runtime.clock
        )

    @allows_empty_tenant
    async def test_hooks(self, request: tenant_pb2.TestHooksRequest, caller: Caller) -> tenant_pb2.TestHooksResponse:
        """Test the given URL, or else all configured targets of the job or tenant, and report each result."""
        reason = check.text(request.reason, "reason", field_bounds.REASON_BYTES_MAX)
        note = commands.AuditOperation(actor=caller.actor_of(request.actor), reason=reason, tenant=caller.tenant)
        job = check.job_name(request.job, "job") if request.job else ""
        if request.url and is_job(request.url):
            raise check.invalid(Problem.FIELD_INVALID, "url", HIDDEN, "an http or https URL")
        url = webhooks.target(request.url, "url")
        await self._reads.wait_until_current(caller.timeout_ms)
        # This also rejects an unknown job, so it runs even if a URL is given.
        configured = self._configured_targets(caller.tenant, job)
        targets = {url: []} if url else configured  # each target with the options that name it
        if targets:
            self._audit(caller, hide_url(url) or job, note)
        tests = (self._test(caller, job, reason, target, options) for target, options in targets.items())
        # Finish the tests even if the caller disconnects. Otherwise a pager's test alert could stay open.
        results = await asyncio.shield(asyncio.gather(*tests))
        node = self._runtime.settings.node_id
        return tenant_pb2.TestHooksResponse(
            results=results, node_id=node, leader_id=self._runtime.node.status().leader or ""
        )

    def _configured_targets(self, tenant: str, name: str) -> dict[str, list[str]]:
        """Return the targets of a job, or else a tenant's defaults, each with the options that name it."""
        defaults = [self._machine.default_webhooks.get(owner) for owner in (tenant, "")]
        scopes = [each.hooks for each in defaults if each]
        approvers = []
        if name:
            job = self._machine.job(tenant, name)
            if job is None:
                raise job_gone(tenant, name)
            scopes.insert(0, job.spec.hooks)
            # The target that an operator has trusted is still notified after an agent has set another.
            approvers = [("approval.notify", each) for each in dict.fromkeys((notify_of(job.spec), job.trusted_notify))]

        named = []
        for option in WebhookTargets._fields:
            candidates = [getattr(scope, option) for scope in scopes]
            most_specific = next(filter(None, candidates), "")
            named.append((option, most_specific))

        targets: dict[str, list[str]] = {}
        for option, target in (*named, *approvers):
            if target:
                targets.setdefault(target, []).append(option)
        return targets

    async def _test(
        self, caller: Caller, job: str, reason: str, target: str, options: list[str]
    ) -> tenant_pb2.HookTest:
        """Send a test message to a URL. For a target job, check only that it exists."""
        result = tenant_pb2.HookTest(target=hide_url(target), options=options)
        if is_job(target):
            # A trigger would start real work. A target of the fleet (no tenant) cannot even be looked up, because each
            # tenant has its own job of that name.
            if caller.tenant and self._machine.job(caller.tenant, target) is None:
                result.outcome = tenant_pb2.HOOK_TEST_OUTCOME_FAILED
                result.error = f"there is no job {target}"
            else:
                result.outcome = tenant_pb2.HOOK_TEST_OUTCOME_SKIPPED
            return result
        attempt = await self._send(caller.tenant, job, target, reason)
        result.error = attempt.error
        result.retry_after_ms = attempt.retry_after_ms
        result.outcome = tenant_pb2.HOOK_TEST_OUTCOME_FAILED if attempt.error else tenant_pb2.HOOK_TEST_OUTCOME_ACCEPTED
        if attempt.in_doubt:
            result.outcome = tenant_pb2.HOOK_TEST_OUTCOME_UNKNOWN
        # Hide the response body from a caller of one tenant. It may repeat a URL of the fleet, or come from an internal
        # server that hooks_allowed covers.
        if not caller.peer.access.tenant:
            result.response = attempt.excerpt
        return result

    async def _send(self, tenant: str, job: str, url: str, reason: str) -> Attempt:
        """Send a test message. If it may have opened a pager's alert, also resolve that alert."""
        if wrong := check_options(url):  # An older release may have stored the URL.
            return Attempt(f"not sent: {wrong}")
        settings = self._runtime.settings
        sender = Sender(self._runtime.clock.wall_ms(), settings.page_url, settings.cluster_id)
        first, *resolving = render_test(url, tenant, job, reason, sender)
        attempt = await self._webhooks.attempt(first)
        may_have_arrived = attempt.in_doubt or not attempt.error
        if may_have_arrived:
            for message in resolving:
                ending = await self._webhooks.attempt(message)
                if ending.error:
                    return replace(ending, error=f"resolve the test alert by hand: {ending.error}")
        return attempt
