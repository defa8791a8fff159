"""Editing, debugging and redeploying a program in one ``tenure dev``."""

import re
import shlex
import socket
import subprocess
import sys
import termios

import pytest

from tests.support.dev_process import READY_S, in_terminal, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

CTRL_C = "\x03"
CTRL_T = "\x14"
MAILER = """
import pathlib, tenure
agent = tenure.Agent("shop", ttl_ms=5_000)
here = pathlib.Path(__file__).parent

@tenure.effect
async def send(to):
    if to == "bob":
        TROUBLE
    with (here / "sent").open("a") as sent:
        print(to, file=sent)

@agent.job("mail", owner="you", runbook_url="https://wiki.example")
async def mail(run):
    for to in ("ann", "bob", "eve"):
        await send(to)

print("code 1")
agent.run()
"""


def write_mailer(folder, trouble, form="async", code=1):
    source = MAILER.replace("TROUBLE", trouble).replace("code 1", f"code {code}")
    (folder / "mailer.py").write_text(source if form == "async" else re.sub("async |await ", "", source))
    # The shell stays between the keeper and the program, as a launcher does.
    return ["sh", "-c", '"$@"; exit $?', "sh", sys.executable, str(folder / "mailer.py")]


async def until_served(dev, sessions):
    await dev.says("serving mail")

    async def is_seen():
        status = await dev.status()
        return status["jobs"] and status["sessions"] == sessions

    await eventually(is_seen, READY_S)


@pytest.mark.parametrize("form", [pytest.param("async", marks=pytest.mark.gate), "plain"])
async def test_bug_is_debugged_fixed_and_retried(tmp_path, form):
    async with in_terminal(
        tmp_path, "--replicas", "1", "--", *write_mailer(tmp_path, "breakpoint(); prnt(to)", form)
    ) as dev:
        await until_served(dev, 1)
        dev.type(CTRL_T + "t")
        await dev.says(r"\(Pdb\) ")
        dev.type("p to.upper()\r")
        await dev.says("'BOB'")
        dev.type("c\r")
        due = (await dev.says(r"(mail due \S+) held for review"))[1]

        write_mailer(tmp_path, "pass", form, code=2)
        dev.type(CTRL_T + "d")
        await dev.says(r"(?s)code 2.*redeployed agent-1\n")
        advice = (await dev.command("explain", "mail")).stdout
        answer = await dev.command(*shlex.split(re.search(r"tenure (dedup resolve .*--as retry.*)", advice)[1]))
        assert answer.returncode == 0, answer.stderr
        await dev.says(f"{due} succeeded, attempt 2")
        assert (tmp_path / "sent").read_text().split() == ["ann", "bob", "eve"]

        dev.type(CTRL_C)
        await dev.ended()
        assert (dev.process.returncode, termios.tcgetattr(dev.terminal)) == (0, dev.first_mode)


async def test_effect_survives_a_breakpoint_beyond_the_ttl(tmp_path):
    async with in_terminal(tmp_path, "--replicas", "1", "--", *write_mailer(tmp_path, "breakpoint()")) as dev:
        await until_served(dev, 1)
        dev.type(CTRL_T + "t")

        async def has_stalled():  # A stall is reported after a whole TTL.
            return "at a breakpoint" in (await dev.command("status")).stdout

        await eventually(has_stalled, READY_S)
        dev.type(CTRL_T + "d")
        await dev.says("agent-1 is still working, or at a breakpoint")
        dev.type("c\r")
        await dev.says(r"mail due \S+ succeeded")
        await dev.says("redeployed agent-1\n")
        assert "blocked" not in dev.output.read_text()
        assert (tmp_path / "sent").read_text().split() == ["ann", "bob", "eve"]


async def test_redeploy_finishes_effects_and_reports_broken_code(tmp_path):
    wait = "print('sending')\n        while not (here / 'go').exists(): __import__('threading').Event().wait(0.01)"
    async with in_terminal(tmp_path, "--replicas", "4", "--", *write_mailer(tmp_path, wait, "plain")) as dev:
        await until_served(dev, 4)
        dev.type("t")
        holder = (await dev.says(r"(agent-\d) \| sending"))[1]
        write_mailer(tmp_path, "pass", "plain", code=2)
        dev.type("dd")
        await dev.says(f"{holder} is still working")
        assert "code 2" not in dev.output.read_text()
        (tmp_path / "go").touch()
        await dev.says(r"(?s)(\| code 2.*){4}")
        await dev.says(r"mail due \S+ succeeded")
        assert (tmp_path / "sent").read_text().split() == ["ann", "bob", "eve"]

        write_mailer(tmp_path, "(")
        broken = await dev.command("dev", "redeploy")
        assert (broken.returncode, "| SyntaxError" in broken.stdout) == (1, True)
        assert "code 2" not in broken.stdout
        write_mailer(tmp_path, "breakpoint()")
        assert (await dev.command("dev", "redeploy")).stdout.startswith("redeployed agent-1, agent-2, agent-3, agent-4")
        assert (await dev.job("mail"))["totals"]["succeeded"] == 1
        dev.type("t")
        await dev.says("reached a breakpoint, but has no input. Start with --replicas 1")


async def test_outcome_behind_many_later_ones_is_printed(tmp_path):
    command = write_mailer(tmp_path, "breakpoint()")
    program = tmp_path / "mailer.py"
    program.write_text(program.read_text().replace("owner=", 'schedule="every 1s", owner='))
    async with in_terminal(tmp_path, "--replicas", "1", "--", *command) as dev:
        await dev.says(r"(?s)Pdb(.*?: skipped){7}")
        dev.type("import sys; sys.breakpointhook = lambda: 1 / 0\rc\r")
        await dev.says(r"mail due \S+ succeeded")


async def test_example_agents_redeploy_without_repeats(tmp_path):
    async with running(tmp_path) as dev:
        await eventually(dev.working, READY_S)
        before = await dev.status()
        await dev.order(order="redeploy")
        await dev.goes_on()
        after = await dev.status()
    assert [each["pid"] for each in before["nodes"]] == [each["pid"] for each in after["nodes"]]
    assert {each["pid"] for each in before["agents"]}.isdisjoint(each["pid"] for each in after["agents"])
    assert [after["work"][count] for count in ("twice", "never", "partial")] == [0, 0, 0]


async def test_replicas_on_one_port_get_a_hint(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        server = [sys.executable, "-m", "http.server", "--bind", *map(str, taken.getsockname())]
        async with running(tmp_path, "--replicas", "2", "--", *server) as dev:
            await dev.says("agent-2 found its port in use.*--replicas 1")


async def test_single_replica_reads_redirected_input(tmp_path):
    async with running(tmp_path, "--replicas", "1", "--", "cat", stdin=subprocess.PIPE) as dev:
        with dev.process.stdin as piped:
            piped.write(b"hello\n")
        await dev.says(r"agent-1 \| hello")


async def test_single_replica_has_a_resizable_controlling_terminal(tmp_path):
    script = "trap 'stty size </dev/tty' WINCH; stty size </dev/tty; while :; do read -r _; done"
    async with in_terminal(tmp_path, "--plain", "--replicas", "1", "--", "sh", "-c", script) as dev:
        await dev.says("40 200")
        termios.tcsetwinsize(dev.terminal, (30, 99))
        await dev.says("30 99")
        assert "40 200" in dev.folder.log("agent-1").read_text()
