"""Each problem is counted once and clears after its repair, and a calm status names the leaders."""

import re

import pytest
from tenure.v1 import job_pb2, overview_pb2, overview_pb2_grpc, session_pb2

from sidecar.services.diagnoses import health
from sidecar.services.overview import attention, groups, operations
from tests.cli.cluster.scenes import CASES, EACH_SECOND, PARALLEL, paste
from tests.cli.cluster.scenes import scene as scene
from tests.cli.cluster.test_warnings import do
from tests.services.api import DEADLINE_S, acquire, release
from tests.services.overview import sickness
from tests.services.work import clear_switch, machine, worker
from tests.support.waiting import eventually


async def work_off(scene):
    claim = job_pb2.ClaimRunRequest(tenant="default", session_id=scene.agent.session, jobs=["*"], wait_ms=100)
    while (found := await scene.stubs.job.ClaimRun(claim, timeout=DEADLINE_S)).HasField("run"):
        await scene.agent.complete(found.run)


async def settle(scene):
    state = machine(scene.cluster)
    for row in state.occurrences("default", "mail", None, 10, held=True):
        doubts = state.doubts_of(row)
        for record in doubts:
            outcome = "new-path" if record.holds_whole_path else "retry"
            await do(f"dedup resolve '{record.key}' --as {outcome} --attempt 1 --reason checked --yes")
        if not doubts:
            await do(f"job resolve mail {row.due_ms} --as succeeded --attempt {row.attempt} --reason checked")


async def settle_keys(scene):
    for record in (await paste("tenure dedup ls --state unknown --json")).json():
        await do(f"dedup resolve {record['key']} --as completed --attempt 1 --reason checked")


async def retry(scene):
    await do("job retry '*' --state failed --since 1h --reason fixed --yes")


async def retry_unknown(scene):
    await do("job retry mail --all --state unknown --since 1h --reason fixed --yes")


async def deploy_fix(scene):
    fixed = await sickness.start_worker(scene.cluster)
    await fixed.complete(await fixed.claim("mail"))


async def resume(scene):
    for switch in machine(scene.cluster).switches(tenant=None, include_ended=False, after="", limit=10):
        await clear_switch(scene.stubs, switch.switch, switch.tenant)


async def resume_and_retry(scene):
    await resume(scene)
    await retry(scene)


async def fund(scene):
    await scene.budget(100_000_000)


async def serve(scene):
    await scene.serve()


async def stop_replicas(scene):
    for session in (await paste("tenure session ls --json")).json():
        if session["session_id"] != scene.agent.session:
            request = session_pb2.CloseSessionRequest(tenant="default", session_id=session["session_id"])
            await scene.stubs.session.CloseSession(request, timeout=DEADLINE_S)


async def succeed_in_time(scene):
    await stop_replicas(scene)
    await scene.define()
    await scene.queue()


async def approve(scene):
    for each in (await paste("tenure approval ls --json")).json():
        await do(f"approval approve {each['approval_id']} --reason fine")


async def lead(scene):
    grant = await acquire(scene.stubs, scene.agent.session, "poller")
    await release(scene.stubs, scene.agent.session, "poller", grant.token, end="TERM_END_RETURNED")


async def unblock(scene):
    for session in list(machine(scene.cluster).stalls):
        request = session_pb2.ReportStallsRequest(tenant="default", session_id=session)
        await scene.stubs.session.ReportStalls(request, timeout=DEADLINE_S)


async def start_node(scene):
    await next(node for node in scene.cluster.sidecars if not node.running).start()


async def delete(scene):
    await do("job delete '*' --reason obsolete --yes")


async def recreate(scene):
    await delete(scene)
    await scene.define(schedule=EACH_SECOND)
    await scene.serve()


async def delete_and_resume(scene):
    await delete(scene)
    assert "switched off" in await do("status"), "the switch would stop a new job of that name"
    await do("resume mail --reason obsolete")


async def delete_and_settle(scene):
    await delete(scene)
    assert "held for review" in await do("status")
    for row in machine(scene.cluster).occurrences("default", "mail", None, 10, held=True):
        for record in machine(scene.cluster).doubts_of(row):
            await do(f"dedup resolve '{record.key}' --as completed --attempt 1 --reason checked --yes")
    await settle(scene)


async def outlast_history(scene):
    await scene.define(history_count=1)
    for _ in range(3):
        await scene.succeed()
    assert "needs attention" in await do("status"), "later successes do not replace undone work"
    await do("job resolve mail --all --as failed --reason abandoned --yes")
    await settle(scene)


REPAIRS = {
    settle: "in_doubt two_in_doubt agent_lost restored held_turn left_path identical_call unrestored_state "
    "other_inputs changed_call held two_held crashed",
    settle_keys: "key_in_doubt keys_in_doubt",
    retry: "failed failed_twice failed_jobs unproven_replica",
    retry_unknown: "lost_for_good",
    deploy_fix: "dying_agent losing",
    resume: "pause drain kill many_switches",
    resume_and_retry: "paused_itself paused_jobs",
    fund: "no_budget lowered_cap idle_budget nearly_empty nearly_empty_with_slot dear_next_run",
    serve: "no_worker no_worker_ahead no_slot",
    stop_replicas: "waiting stuck_loop failing_replica",
    succeed_in_time: "missed overdue",
    lead: "failing_terms no_leader",
    unblock: "stalled stuck_handler stuck_standby",
    start_node: "lost_node",
    delete: "failed missed no_budget dear_next_run no_worker no_slot overdue losing lost_for_good "
    "failed_at_most_once two_budgets",
    recreate: "clock_was_ahead",
    delete_and_resume: "paused_itself pause",
    delete_and_settle: "in_doubt held",
    outlast_history: "failed in_doubt held",
}
PAIRS = [(case, repair) for repair, cases in REPAIRS.items() for case in cases.split()]


def test_every_problem_has_a_repair():
    assert {case for case, _ in PAIRS} == set(CASES)


def count_in(text):
    found = re.match(r"(\d+) problems? needs? attention", text)
    return int(found[1]) if found else 0


@pytest.mark.gate
@pytest.mark.parametrize(("case", "repair"), PAIRS)
async def test_problem_is_counted_and_clears(scene, case, repair):
    await getattr(scene, case)()
    await scene.advice(CASES[case][0])
    text = (await paste("tenure status --all")).text
    assert count_in(text) == len(re.findall(r"^    tenure (?!switch)", text, re.MULTILINE))

    async def is_calm():
        nonlocal text
        await work_off(scene)
        text = await do("status")
        return text.startswith("Nothing needs attention")

    await repair(scene)
    try:
        await eventually(is_calm, 20)
    except AssertionError:
        pytest.fail(text)


async def cause_five_problems(scene):
    await scene.in_doubt()
    await scene.stuck_loop()
    await scene.failing_terms()
    await scene.lowered_cap()
    await scene.define("refund", approval={}, **PARALLEL)
    await scene.cleanup.enter_async_context(worker(scene.stubs, ["refund"], ttl_ms=600_000))
    for _ in range(2):
        await scene.queue("refund")
    await scene.define("report", budget="none")


@pytest.mark.gate
async def test_count_ignores_caps_and_filters(scene):
    await cause_five_problems(scene)
    for module, cap in ((groups, "GROUPS"), (attention, "NAMES"), (operations, "SICK"), (operations, "ELECTIONS")):
        scene.patch.setattr(module, f"{cap}_MAX", 0)
        for form in ("", "--all -o wide"):
            assert count_in((await paste(f"tenure status {form}")).text) == 5
    assert "and 4 more" in await do("status")
    assert "problems  5" in await do("status -o wide")
    get = overview_pb2_grpc.OverviewServiceStub(scene.stubs.channel).GetOverview
    assert (await get(overview_pb2.GetOverviewRequest(search="none"), timeout=DEADLINE_S)).verdict.problems == 5
    for tenant, count in (("default", 5), ("other", 0)):
        token = await do(f"auth token create ann --role viewer --tenant {tenant} --reason test")
        with scene.patch.context() as viewer:
            viewer.setenv("TENURE_TOKEN", token.strip())
            assert count_in(await do("status")) == count


async def test_pending_approvals_get_a_line_and_are_no_problem(scene):
    await scene.serve()
    await scene.approvals()
    found = await paste("tenure status --all")
    verdict, line = found.text.split("\n\n")
    assert found.status == 0 and verdict.startswith("Nothing needs attention")
    assert (await paste(line.removeprefix("2 approvals are pending: "))).text.count("  mail  ") == 2
    now = (await paste("tenure status --all --json")).json()
    assert not now.get("problems") and not now["verdict"].get("problems")
    assert len(now["approvals"]) == 2 and [each["text"] for each in now["attention"]] == ["2 approvals pending"]
    await approve(scene)
    assert "pending" not in await do("status")


async def test_lone_tenant_is_not_named(scene):
    await scene.define("sync", tenant="other", budget="none")
    assert "so other/sync cannot run" in await do("status")
    token = await do("auth token create ann --role viewer --tenant other --reason test")
    scene.patch.setenv("TENURE_TOKEN", token.strip())
    assert "so sync cannot run" in await do("status")


@pytest.mark.gate
async def test_budgets_follow_failures_and_displace_none(scene):
    scene.patch.setattr(groups, "GROUPS_MAX", 3)
    await scene.two_budgets()
    for name, error in (("x", "no route"), ("y", "closed")):
        await scene.define(name)
        await scene.agent.fail(await scene.start(name), error, retryable=False)
    verdict, first, second, last = (await do("status")).split("\n\n")
    assert count_in(verdict) == 3 and "no route" in first and "closed" in second and last.startswith("2 budgets")


async def test_calm_status_names_five_leaders(scene):
    stubs, session = await sickness.start_replica(scene.cluster)
    await acquire(stubs, session, "a-lock")
    for number in range(7):
        await acquire(stubs, session, f"poller-{number}", election={})
    _, *leaders, rest = (await do("status")).splitlines()
    assert leaders == [f"poller-{number} is led by inbox on web-1 (pid 4711)." for number in range(5)]
    assert "poller-6" in await do(rest.removeprefix("and 2 more: tenure "))
    token = await do("auth token create ann --role viewer --tenant other --reason test")
    scene.patch.setenv("TENURE_TOKEN", token.strip())
    assert len((await do("status")).splitlines()) == 1


async def test_hold_names_its_call_except_to_viewers(scene):
    started = await scene.start()
    await scene.agent.doubt(started, "send", "bob, token=hunter2", "timed out")
    await scene.agent.complete(started)
    assert "  For to=ann: send (bob, token=***)\n" in await do("status")
    scene.patch.setenv("TENURE_TOKEN", (await do("auth token create ann --role viewer --reason test")).strip())
    text = (await paste("tenure status --all --json")).text
    assert "held for review" in text and "bob" not in text


async def test_list_marks_new_and_unapproved_jobs(scene):
    await scene.define("fresh")
    assert (await do("status")).startswith("Nothing needs attention")
    await scene.approval()
    _, fresh, mail = (await do("job ls")).splitlines()
    assert "none yet" in fresh and "1 awaiting approval; last succeeded" in mail
    assert "1 awaiting approval" in await do("job show mail")


async def test_backoff_after_lost_replicas_is_no_problem(scene):
    scene.patch.setattr(health, "LATE_MS", 0)
    await scene.define(retry={"initial_ms": 600_000, "max_ms": 600_000})
    await scene.queue()
    for _ in range(2):
        await sickness.die_in_a_run(scene.cluster, "mail")
    await scene.serve()
    assert count_in(await do("status")) == 0
