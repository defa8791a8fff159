"""The display of responses that an idle cluster does not give."""

from __future__ import annotations

import pytest
from tenure.v1 import cluster_pb2, job_pb2, switch_pb2

from sidecar.cli.cluster import status, upgrade, verdict
from sidecar.cli.jobs import commands, explain
from sidecar.cli.switches import kills
from sidecar.story.story import build_story

DUE = 1_774_767_600_000  # 2026-03-29 07:00:00Z
SPEC = job_pb2.JobSpec(
    owner="ops", runbook_url="https://example.org/r", schedule=job_pb2.Schedule(zone="Europe/Berlin")
)
JOB = job_pb2.Job(tenant="acme", name="bill", spec=SPEC)


def told(**fields: object) -> job_pb2.ExplainOccurrenceResponse:
    occurrence = job_pb2.Occurrence(tenant="acme", job="bill", due_wall_ms=DUE, first_due_wall_ms=DUE, count=1)
    occurrence.may_have_started = True
    for name, value in fields.items():
        setattr(occurrence, name, value)
    return job_pb2.ExplainOccurrenceResponse(occurrences=[occurrence], job=JOB)


def stories_of(response):
    return [build_story(each, response.job, response.occurrences, DUE + 1_250) for each in response.occurrences]


def story(response: job_pb2.ExplainOccurrenceResponse) -> str:
    return "\n".join(explain.explanation_lines(response, stories_of(response), "acme/bill", DUE, complete=True))


def test_a_time_before_the_job_existed_is_not_shown_as_due():
    response = told()
    response.previous_due_wall_ms = DUE - 1_000
    assert "\nbefore" in story(response)
    response.job.created_wall_ms = DUE - 1_000
    assert "\nbefore" not in story(response)


def test_held_occurrence_shows_resolve_commands() -> None:
    held = {"state": job_pb2.OCCURRENCE_STATE_UNKNOWN, "reason": "holder_lost", "held": True, "can_retry": True}
    lines = story(told(**held, attempt=2, sequence=4))
    assert "acme/bill: held for review" in lines
    assert "due       2026-03-29 07:00:00Z (2026-03-29 09:00:00 +02:00 CEST)" in lines
    start = "tenure job resolve acme/bill 2026-03-29T07:00:00Z --sequence 4 --attempt 2 --as"
    assert all(f"\n{start} {outcome} --reason '" in lines for outcome in ("succeeded", "failed"))
    assert "\ntenure job retry acme/bill 2026-03-29T07:00:00Z --sequence 4 --reason '" in lines


def test_consecutive_missed_occurrences_share_one_backfill() -> None:
    response = told(
        state=job_pb2.OCCURRENCE_STATE_MISSED, reason="catch-up window", first_due_wall_ms=DUE - 7_200_000, count=3
    )
    lines = story(response)
    assert "acme/bill: missed" in lines and "CEST), 3 times" in lines
    assert "tenure job backfill acme/bill 2026-03-29T05:00:00Z 2026-03-29T07:00:00.001Z --reason" in lines


def test_first_suggested_command_shows_the_active_switch() -> None:
    response = told(state=job_pb2.OCCURRENCE_STATE_SKIPPED, reason="paused k7")
    response.job.switch_id = "k7"
    lines = story(response).splitlines()
    assert next(line for line in lines if line.startswith("tenure ")) == "tenure switch show k7"


def test_running_occurrence_shows_interrupt_command() -> None:
    response = told(state=job_pb2.OCCURRENCE_STATE_RUNNING, run_id="r9", attempt=1)
    response.explanation = "crawler on host-3 works on it"
    response.occurrences[0].steps.add(
        wall_ms=DUE + 250, what="assigned", attempt=1, run_id="r9", session_id="s1", agent="crawler", host="host-3"
    )
    lines = story(response)
    assert "  07:00:00.250Z  Attempt 1, crawler on host-3 (session s1, run r9, 1.0 s so far). Running" in lines
    assert "now       crawler on host-3 works on it" in lines
    assert "tenure interrupt r9 --tenant acme --reason" in lines


def test_a_budget_stop_states_each_amount_once():
    then = "b has $0.07 left of $1"
    now = "b has $0.10 left of $1"
    response = told(state=job_pb2.OCCURRENCE_STATE_RETRYING, attempt=1, error=then)
    response.explanation = f"it waits for the budget: {now}"
    steps = response.occurrences[0].steps
    steps.add(wall_ms=DUE, what="assigned", attempt=1, run_id="r1")
    steps.add(wall_ms=DUE, what="run_ended", attempt=1, run_id="r1", cause="not_now", reason=then)
    steps.add(wall_ms=DUE, what="over_budget", attempt=1, reason=now)
    assert (story(response).count(then), story(response).count(now)) == (1, 1)
    response.explanation = "it waits for a worker"
    assert f"Waiting for its budget: {now}" in story(response)


def test_steps_show_their_date_only_when_it_changes():
    response = told(state=job_pb2.OCCURRENCE_STATE_RUNNING)
    for after_ms in (0, 86_400_000, 86_401_000):
        response.occurrences[0].steps.add(wall_ms=DUE + after_ms, what="approved")
    steps = ["  07:00:00.000Z  Approved", "  2026-03-30", "  07:00:00.000Z  Approved", "  07:00:01.000Z  Approved"]
    assert story(response).splitlines()[3:7] == steps


@pytest.mark.parametrize(("attempt", "advised"), [(0, True), (1, False)])
def test_declaring_job_free_is_not_suggested_after_budget_stops_run(attempt, advised):
    response = told(state=job_pb2.OCCURRENCE_STATE_PENDING, attempt=attempt, waits_for_budget=True)
    response.occurrences[0].steps.add(wall_ms=DUE, what="over_budget")
    assert ("`free`" in story(response)) == advised


def test_deleted_job_shows_history_without_backfill_advice() -> None:
    response = told(state=job_pb2.OCCURRENCE_STATE_FAILED, reason="error")
    response.ClearField("job")
    assert "it has been deleted" in story(response)
    assert "backfill" not in story(response)


def test_status_shows_items_needing_attention(capsys: pytest.CaptureFixture[str]) -> None:
    response = cluster_pb2.GetStatusResponse(
        jobs=3, switches=2, kill_epoch=5, schedule_held_reason="the clock is 20 s ahead of the others",
        tzdata_version="2026.6", cluster_tzdata_version="2026.5",
    )  # fmt: skip
    status.print_work(response)
    shown = capsys.readouterr().out + str(verdict.format_warnings(response, None))
    for text in (
        "3 jobs", "2 ACTIVE", "kill epoch 5", "scheduling is paused: the clock is 20 s ahead of the others",
        "this node has time-zone rules 2026.6, but the cluster computes due times with 2026.5",
    ):  # fmt: skip
        assert text in shown
    late = cluster_pb2.GetStatusResponse(schedule_lag_ms=61_000, tzdata_version="1", cluster_tzdata_version="1")
    assert verdict.format_warnings(late, None) == ["WARNING   schedules are 61.0 s behind"]


def upgrading(*levels: int) -> cluster_pb2.GetStatusResponse:
    """A cluster at level 1 with a node for each level that is understood."""
    releases = {0: "", 1: "0.1.0", 2: "0.2.0"}
    voters = [
        cluster_pb2.VoterVersion(node_id=f"n{number}", release=releases[level], feature_level=level)
        for number, level in enumerate(levels, 1)
    ]
    return cluster_pb2.GetStatusResponse(
        node_id="n1",
        voters=voters,
        feature_level=cluster_pb2.FeatureLevel(level=1, release="0.1.0"),
        next_feature_level=cluster_pb2.FeatureLevel(level=2, release="0.2.0"),
        way_back="nodes can be rolled back to release 0.1.0; the upgrade waits for n3 (0.1.0, level 1)",
    )


def test_upgrade_shows_the_node_it_waits_for(capsys: pytest.CaptureFixture[str]) -> None:
    upgrade.print_upgrade(upgrading(2, 0, 1))
    assert [line.rstrip() for line in capsys.readouterr().out.splitlines()] == [
        "level     1, of release 0.1.0",
        "next      2, of release 0.2.0",
        "rollback  nodes can be rolled back to release 0.1.0; the upgrade waits for n3 (0.1.0, level 1)",
        "",
        "node  release        supports level",
        "n1    0.2.0          2",
        "n2    not heard yet  -",
        "n3    0.1.0          1",
    ]
    assert status.format_releases(upgrading(2, 0, 1)) == "n1 0.2.0, n2 not heard yet, n3 0.1.0"


def test_ready_upgrade_warns_that_finishing_is_irreversible(capsys: pytest.CaptureFixture[str]) -> None:
    ready = upgrading(2, 2, 2)
    upgrade.print_upgrade(ready)
    assert "finish    now, irreversibly: tenure cluster upgrade --finish --reason TEXT" in capsys.readouterr().out
    upgrade.print_no_rollback_warning(ready)
    assert "every node needs release 0.2.0 or later" in capsys.readouterr().out
    upgrade.print_no_rollback_warning(upgrading(2, 2, 1))  # it will be refused
    assert capsys.readouterr().out == ""
    assert status.format_releases(ready) == "0.2.0 on all 3 nodes"


def test_a_finished_upgrade_names_who_finished_it(capsys: pytest.CaptureFixture[str]) -> None:
    done = upgrading(2)
    done.ClearField("next_feature_level")
    done.feature_level.MergeFrom(
        cluster_pb2.FeatureLevel(level=2, release="0.2.0", actor="ann", reason="all is well", raised_wall_ms=DUE)
    )
    upgrade.print_upgrade(done)
    assert capsys.readouterr().out.splitlines()[:2] == [
        "level     2, of release 0.2.0; raised 2026-03-29 07:00:00.000Z by ann: all is well",
        "next      none: no node offers a higher level",
    ]
    assert status.format_releases(done) == "0.2.0 on the only node"


def test_job_details_show_flags_warnings_and_totals(capsys: pytest.CaptureFixture[str]) -> None:
    job = job_pb2.Job(
        tenant="acme", name="bill", revision=4, spec=SPEC, schedule_text="manual", flag_age_ms=40 * 86_400_000,
        succeeded_total=7, missed_total=1, warnings=["it has been in shadow mode for 40 days"], switch_id="k3",
        switch_mode=switch_pb2.SWITCH_MODE_DRAIN,
    )  # fmt: skip
    job.spec.mode = job_pb2.JOB_MODE_SHADOW
    commands.print_job(job)
    shown = capsys.readouterr().out
    for text in (
        "shadow: no runs are assigned", "flag      shadow, for 40 days", "7 succeeded, 1 missed", "DRAIN by k3",
        "warning   it has been in shadow mode for 40 days",
    ):  # fmt: skip
        assert text in shown, shown
    assert commands.format_next_due(job, 0) == "DRAINED by k3"


def test_job_without_history_shows_its_last_success(capsys: pytest.CaptureFixture[str]) -> None:
    job = job_pb2.Job(spec=SPEC, schedule_text="manual", failed_total=4)
    assert commands.format_last_outcome(job, 0) == "4 failed or rejected"
    job.last_success_wall_ms = 86_400_000
    assert commands.format_last_outcome(job, 86_405_000).startswith("last success 5")
    commands.print_job(job)
    shown = capsys.readouterr().out
    assert "last success at 1970-01-0" in shown and "replica_backoff" not in shown
    job.spec.replica_backoff = False
    commands.print_job(job)
    assert "replica_backoff: false" in capsys.readouterr().out


def test_kill_report_counts_ended_and_unacknowledged_runs() -> None:
    run = job_pb2.Run(tenant="acme", job="bill", run_id="r1", agent="crawler", host="host-3", session_id="s1")
    switch = switch_pb2.Switch(runs_at_set=3, runs_ended=2, runs_unacknowledged=1, runs_left=1, effect_ms=10_400)
    lines = kills.effect_lines(switch, [run], waited=True)
    assert lines[0] == "  2 of 3 runs ended, the slowest after 10.4 s"
    assert "1 of them WITHOUT an acknowledgement" in lines[1]
    assert lines[2:] == ["  1 run not ended yet", "    acme/bill r1: crawler on host-3, session s1"]
    assert kills.effect_lines(switch_pb2.Switch(), [], waited=True) == ["  no runs were in progress"]


def test_replicas_on_one_host_have_different_names() -> None:
    response = told(state=job_pb2.OCCURRENCE_STATE_RUNNING, run_id="r3", attempt=3)
    for attempt, pid in enumerate((7, 8, 8), 1):
        ids = {"attempt": attempt, "run_id": f"r{attempt}", "session_id": f"s{attempt}", "pid": pid}
        response.occurrences[0].steps.add(wall_ms=DUE, what="assigned", agent="shop", host="vm", **ids)
    assert all(f"shop on vm ({each}, run" in story(response) for each in ("pid 7", "pid 8", "session s3"))
