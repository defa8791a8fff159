"""An operator reads what a replay has done, and pastes the printed commands. The handlers and the sidecar are real."""

import json
import uuid

import pytest
import requests
import tenure
from tenure.v1 import job_pb2

from tests.client.durable.support import fail_first, triggered
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def explain(terminal, job):
    return (await terminal.paste(f"explain {job.name}")).out


def printed(text, part):
    """Return the first printed command that contains ``part``, without the program's name."""
    commands = (line.removeprefix("tenure ") for line in text.splitlines() if line.startswith("tenure "))
    return next(each for each in commands if part in each)


async def requests_of(job, count=1):
    async def listed():
        return [each for each in await job.client.list_approvals() if each.job == job.name]

    async def has_all():
        return len(await listed()) == count

    await eventually(has_all)
    return await listed()


async def test_success_names_each_kind_of_notice(terminal):
    charge = tenure.effect(lambda usd: usd, name="charge", key="usd")
    send = tenure.effect(lambda to, text: to, name="send", key="to")

    @tenure.effect(key="to")
    def mail(run, to):
        """Report what a client of release 0.9.0 reports for a replay with other arguments."""
        run._state.calls.current().mark_reused()
        run._state.calls.notice(job_pb2.CALL_NOTICE_OTHER_ARGUMENTS, "mail", to, "a key", "has happened")

    def handler(run):
        for usd in (10, 25, 10, *range(100, 125)):
            charge(usd)
        send("bob" if run.attempt == 1 else "eve", "hello")
        fail_first(run)
        mail(run, "ann")

    async with triggered(terminal.address(), handler) as job:
        await job.settle(happened=False)  # Eve's email is new work.
        await job.reaches("SUCCEEDED")
        _, merged, changed, skipped = (await explain(terminal, job)).split("\nNOTICE")
    assert "calls of 1 effect were merged" in merged and "charge (10)" in merged
    assert "other arguments" in changed and "mail (ann)" in changed
    assert "skipped 1 effect" in skipped and "send (bob)" in skipped


@pytest.mark.parametrize(("answer", "outcome"), [("new_path", "SUCCEEDED"), ("give_up", "FAILED")])
async def test_whole_path_hold_has_two_working_commands(terminal, mail, answer, outcome):
    lists = [["ann"], []]
    new_users = tenure.step(lambda: lists.pop(0), name="new_users")
    create = tenure.effect(mail.send, name="create", key="to")

    def handler(run):
        for user in new_users():
            create(user)
        fail_first(run)

    async with triggered(terminal.address(), handler, attempts_max=1) as job:
        await job.reaches("FAILED")
        await terminal.paste(f"job retry {job.name} --from-step new_users --reason bad --yes")
        await job.reaches("UNKNOWN")
        (occurrence,) = json.loads((await terminal.paste(f"explain {job.name} --json")).out)["occurrences"]
        (hold,) = [each for each in occurrence["progress"]["entries"] if "commands" in each]
        for view in (f"explain {job.name}", f"job held {job.name}", f"dedup get {hold['key']}"):
            text = (await terminal.paste(f"{view} -o wide")).out
            assert [line for line in text.splitlines() if " resolve " in line] == list(hold["commands"].values())
            assert "create (ann)" in text and "without reaching" in " ".join(text.split())
            assert "in doubt" not in text.replace("not about an effect in doubt", "")
        await terminal.paste(hold["commands"][answer].removeprefix("tenure "))
        await job.reaches(outcome)
        text = await explain(terminal, job)
        if answer == "give_up":  # Giving up accepts nothing, so a retry is held again.
            await terminal.paste(printed(text, "job retry"))
            await job.reaches("UNKNOWN")
    assert "dedup resolve" not in text and "in doubt" not in text and "to be done" not in text
    assert mail.received == ["ann"]


@pytest.mark.parametrize("selection", ["printed", "--state not-done", "--state not-done --all --yes"])
async def test_success_with_effects_not_done_is_retried(terminal, mail, selection):
    send = tenure.effect(mail.send, key="to", one_write=True)
    mail.faults["ann"] = [404]

    def handler(run):
        for to in ("ann", "bob"):
            try:
                send(to)
            except requests.HTTPError:
                continue

    async with triggered(terminal.address(), handler) as job:
        await job.reaches("SUCCEEDED")
        retry = f"job retry {job.name} --reason fixed"
        # Scripts that retry failures must not start to repeat the calls that a fallback has replaced.
        assert "--state not-done" in (await terminal.paste(retry, status=1)).err
        assert "no matching" in (await terminal.paste(f"{retry} --all --yes")).out
        command = (
            printed(await explain(terminal, job), "job retry") if selection == "printed" else f"{retry} {selection}"
        )
        assert "fallback" in (await terminal.paste(command)).out
        assert not (await job.reaches("SUCCEEDED")).reason
        text = await explain(terminal, job)
    assert "Only replayed earlier calls" in text and "Failed" not in text
    assert mail.received == ["bob", "ann"]


async def test_repeated_retry_leaves_a_fallback_alone(terminal, mail):
    charge = tenure.effect(mail.send, key="to", one_write=True)
    mail.faults["visa"] = [404]

    def handler(run):
        fail_first(run)
        try:
            charge("visa")
        except requests.HTTPError:
            charge("amex")

    async with triggered(terminal.address(), handler, attempts_max=1) as job:
        for status in (0, 1):
            await job.ended()
            await terminal.paste(f"job retry {job.name} --reason again", status=status)
    assert mail.received == ["amex"]


async def test_approved_call_that_never_happened_is_named(terminal, mail):
    refund = tenure.effect(mail.send, name="refund", key="to", approval=True)

    def handler(run):
        if run.attempt not in (2, 3):
            refund("ann")

    async with triggered(terminal.address(), handler) as job:
        await requests_of(job)
        await terminal.paste(printed(await explain(terminal, job), "approval approve"))
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
        text = await explain(terminal, job)
        assert "1 effect that a reviewer had approved:\n    refund\n" in text
        await terminal.paste(printed(text, "job retry"))
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


@pytest.mark.parametrize("ending", ["uncaught", "imitated", "bug"])
async def test_only_a_real_rejection_needs_no_action(terminal, mail, ending):
    refund = tenure.effect(mail.send, name="refund", approval=True)

    def handler(run):
        try:
            refund("ann")
        except tenure.ApprovalRejected as error:
            if ending == "uncaught":
                raise
            if ending == "bug":
                raise KeyError("id") from error
        raise tenure.Permanent("The refund was not performed, because the bank rejected it")

    async with triggered(terminal.address(), handler, attempts_max=1) as job:
        await requests_of(job)
        await terminal.paste(printed(await explain(terminal, job), "approval reject"))
        await job.reaches("FAILED")
        text = await explain(terminal, job)
    assert ("nothing needs to be done" in text) == (ending == "uncaught")
    assert ("tenure job retry" in text) == (ending != "uncaught")


async def test_arguments_cannot_pose_as_a_held_turn(terminal):
    send = tenure.effect(lambda text: None, name="send")

    def handler(run):
        send(f"The model was not asked {run.attempt}")
        fail_first(run)

    async with triggered(terminal.address(), handler) as job:
        await job.doubt()
        text = await explain(terminal, job)
    assert "The new call has not started" in text


async def test_held_call_points_to_its_cause(terminal):
    send = tenure.effect(lambda text: None, name="send")

    def handler(run):
        send(run.attempt)
        fail_first(run)

    async with triggered(terminal.address(), handler) as job:
        await job.doubt()
        text = await explain(terminal, job)
        wide = (await terminal.paste(f"explain {job.name} -o wide")).out
    assert "-o wide names what differs" in text
    assert "varies=" in wide


async def test_step_ends_the_holds_for_changing_arguments(terminal, mail):
    send = tenure.effect(mail.send)
    deployed = [lambda: uuid.uuid4().hex]

    def handler(run):
        send(deployed[-1]())
        fail_first(run)

    async with triggered(terminal.address(), handler) as job:
        await job.settle(happened=True)
        await job.doubt()
        assert "compute them in a step" in await explain(terminal, job)
        deployed.append(tenure.step(deployed[0], name="draft"))
        await job.settle(happened=True)
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert len(mail.received) == 1
