"""Reports the status of an upgrade, and raises the feature level.

After the level is raised, nodes can no longer roll back to their previous release.
"""

from __future__ import annotations

from tenure.v1 import cluster_pb2

from sidecar.core import commands
from sidecar.core.kernel import field_bounds, results
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED, RELEASES, FeatureLevel
from sidecar.duties.levels import Upgrade, is_capped
from sidecar.proposer import Failed, Failure
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Answer, Caller
from sidecar.services.calls.errors import error_from_failure
from sidecar.services.machine_resource import MachineResource
from sidecar.services.runtime import Runtime
from sidecar.text import durations


class Levels(MachineResource):
    def raise_feature_level(
        self, request: cluster_pb2.RaiseFeatureLevelRequest, caller: Caller, answer: Answer
    ) -> None:
        """Raise the feature level immediately. Requesting the current level succeeds, so the call is idempotent."""
        level = check.number(request.level, "level", 1, LEVEL)
        levels = self._runtime.levels
        command = commands.SetLevel(
            level=level,
            release=RELEASES[level],
            actor=caller.actor_of(request.actor),
            reason=check.required_text(request.reason, "reason", field_bounds.REASON_BYTES_MAX),
        )
        # ``behind`` lists the voters that do not support the level yet.
        is_early = level > self._machine.level and levels.behind(level)
        if obstacle := levels.why_not_enabled(level) if is_early else levels.describe_obstacle(level):
            raise error_from_failure(Failed(failure=Failure.NOT_ENABLED, definite=True, message=obstacle))

        def build_response(_: results.Done) -> cluster_pb2.RaiseFeatureLevelResponse:
            return cluster_pb2.RaiseFeatureLevelResponse(feature_level=_level_message(self._machine.feature))

        self._propose(command, caller.key(""), caller, answer, build_response)


def fill_upgrade_status(runtime: Runtime, status: cluster_pb2.GetStatusResponse) -> None:
    """Fill in the upgrade fields of a status response."""
    upgrade = runtime.levels.upgrade()
    feature = runtime.proposer.machine.feature
    own = runtime.node.status()
    for node, voter in sorted(own.versions.items()):
        status.voters.add(node_id=node, release=voter.release, feature_level=voter.level)
    status.feature_level.CopyFrom(_level_message(feature))
    if upgrade is not None:
        status.next_feature_level.level = upgrade.level
        status.next_feature_level.release = upgrade.release
        # A node without the cluster's state is at level 1, so it sees an upgrade even if there is none.
        lacks_state = own.applied_index <= 1 or runtime.node.awaits_admission()
        if lacks_state:
            status.way_back = "unknown until this node has the cluster's state"
            return
        if feature.level < OLDEST_SERVED:
            status.way_back = (
                f"the way back to release {feature.release} ends as soon as a node of this release leads. "
                "Read docs/operate/upgrade.md before you replace another node"
            )
            return
        if not upgrade.behind and (obstacle := runtime.levels.describe_obstacle(upgrade.level)):
            status.way_back = f"nodes can be rolled back to release {feature.release}; the upgrade waits: {obstacle}"
            return
        status.way_back_until_wall_ms = upgrade.finishes_wall_ms
    status.way_back = _describe_rollback(upgrade, feature.release)
    if upgrade is None and any(map(is_capped, own.versions.values())):
        status.way_back += f"; the upgrade waits for {', '.join(runtime.levels.behind(feature.level + 1))}"


def _level_message(feature: FeatureLevel) -> cluster_pb2.FeatureLevel:
    return cluster_pb2.FeatureLevel(
        level=feature.level,
        release=feature.release,
        actor=feature.actor,
        reason=feature.reason,
        raised_wall_ms=feature.wall_ms,
    )


def _describe_rollback(upgrade: Upgrade | None, release: str) -> str:
    if upgrade is None:
        return f"nodes can run release {release} or a later one"
    possible = f"nodes can be rolled back to release {release}"
    if upgrade.behind:
        return f"{possible}; the upgrade waits for {', '.join(upgrade.behind)}"
    return f"{possible} until {durations.utc(upgrade.finishes_wall_ms)}"
