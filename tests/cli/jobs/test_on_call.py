"""On-call work: the page's commands, a suggested raise, and the operator's own answers."""

import re
import shlex
from pathlib import Path

import pytest
from tenure.v1 import job_pb2, lease_pb2

from sidecar.cli.app import run
from sidecar.cli.terminal import prompts
from tests.cli.jobs.test_actions import offered
from tests.cli.jobs.test_actions import scene as scene

pytestmark = pytest.mark.process

PAGE = Path(__file__).parents[3] / "docs/operate/on-call.md"
COMMANDS = list(dict.fromkeys(re.findall(r"`tenure\s([^`]+)`", PAGE.read_text())))
LOCAL = [each for each in COMMANDS if each.startswith(("certs", "config"))]
# Related commands that the page leaves to the output of 'status' and 'explain', or to the reference.
RELATED = [
    "limit ls",
    "job history JOB --diff",
    "job retry JOB --from-step STEP --reason WHY",
    "kill NAME",
    "kill --fleet --reason WHY --for 30m",
    "kill --tenant default --reason WHY",
]
# What must have happened before a command that starts with these words.
EVENTS = {
    "interrupt": "start",
    "job rollback": "at_most_once",
    "resume JOB": "pause",
    "budget": "budget_waits",
    "job retry": "start step fail",
    "explain": "start fail",
    "approval approve": "needs_approval trigger",
    "dedup": "start doubt complete",
}


async def play(scene, events):
    for event in events.split():
        await getattr(scene, event)()


@pytest.mark.parametrize("command", [each for each in COMMANDS if each not in LOCAL] + RELATED)
async def test_command_of_the_page_works(scene, command, monkeypatch):
    monkeypatch.setattr(prompts, "is_interactive", lambda _: True)
    monkeypatch.setattr(prompts, "confirm", lambda *_: True)
    paste = scene.terminal.paste
    await play(scene, next((events for start, events in EVENTS.items() if command.startswith(start)), ""))
    words = dict.fromkeys(("JOB", "BUDGET", "NAME"), scene.name)
    words |= {"STEP": "draft", "FROM": "2020-01-01T00:00:00Z", "TO": "2020-01-02T00:00:00Z"}
    words |= {"'care-*'": f"'{scene.name}*'", "--usd": "--tokens"}  # The scene's budget counts tokens.
    if "RUN" in command:
        words["RUN"] = scene.run.run_id
    if "--key" in command:
        await paste(f"job trigger {scene.name} --key order-4711 --reason x")
    if "ID" in command:
        words["ID"] = offered((await scene.tell()).story)[0].subject
    if "FROM" in command:
        await scene.apply(schedule={"cron": "0 0 1 1 *"})
    if command.startswith("lease retire"):
        lease = {"tenant": "default", "name": scene.name, "session_id": scene.worker.session}
        grant = await scene.send(lease_pb2.AcquireLeaseRequest(**lease, election={}))
        await scene.send(lease_pb2.ReleaseLeaseRequest(**lease, token=grant.token))
    if command.startswith("dashboard"):
        command += " --at http://127.0.0.1:25499"  # The scene's sidecar serves no dashboard.
    if command.startswith("resume --fleet"):
        await paste("pause --fleet --reason x")
    await paste(" ".join(words.get(word, word) for word in command.split()))
    if command.startswith("kill --fleet"):
        await paste("resume --fleet --reason x")
    if command.startswith("kill --tenant"):
        await paste("resume --tenant default --reason x")


@pytest.mark.parametrize("command", LOCAL)
def test_local_command_of_the_page_works(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TENURE_DATA_DIR", str(tmp_path))
    Path("FILE").write_text('node_id = "n1"\ncluster_id = "c1"\npeers = "n1=127.0.0.1:25498"\n')
    if command.startswith("certs"):
        assert run(["certs", "--out", "DIR", "--cluster", "c1", "n1=127.0.0.1"]) == 0
    assert run(shlex.split(command)) == 0


async def test_suggested_raise_starts_all_waiting_work(scene):
    await scene.budget_waits()
    await scene.apply(budget=scene.name, estimated_tokens=250)
    await play(scene, "trigger claim_nothing")
    shown = (await scene.terminal.paste(f"budget show {scene.name}")).out
    assert "starting all waiting work needs" in shown
    await scene.terminal.paste(re.search(r"tenure (budget raise .*)", shown)[1])
    await scene.claim()
    assert (await scene.tell()).occurrence.state == job_pb2.OCCURRENCE_STATE_RUNNING


@pytest.mark.parametrize(
    ("events", "name", "words"),
    [
        ("start doubt complete", "happened", "email happened"),
        ("start doubt complete", "not_happened", "email did not happen"),
        ("start doubt complete kill", "failed", "email must not be tried again"),
        ("start change complete", "happened", "is the same work"),
        ("start change complete", "not_happened", "is new work"),
        ("start leave_path complete", "new_path", "the new path is accepted"),
    ],
)
async def test_timeline_shows_the_answer(scene, events, name, words):
    await play(scene, events)
    action = next(each for each in offered((await scene.tell()).story) if each.name == name)
    await scene.carry_out(action, by_command=False)
    settled = [each.text for each in (await scene.tell()).story.periods if each.text.startswith("Settled")]
    assert words in settled[-1]
