"""``tenure dev``: run a local cluster, and inject faults into it."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import sys
import textwrap
from pathlib import Path
from typing import Annotated, Any

import click
from click.core import ParameterSource

from sidecar.cli.terminal import output
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.options import Json

HELP = """Run three sidecars on this machine, with three replicas of your command or three example agents.

tenure dev -- python poller.py

The replicas run in this directory and environment, and connect to the sidecars in turn. Their output is labelled
agent-1, agent-2 and so on. After an edit, the key d or 'tenure dev redeploy' restarts them, and the cluster keeps its
data. To debug, use --replicas 1.

With --no-agents only the sidecars start. Run eval "$(tenure dev env --agent)" in the terminal of an agent that you
start yourself. Other 'tenure' commands find the cluster from this directory and its subdirectories, or after
eval "$(tenure dev env)".

Inject faults with the keys on the screen, or from a second terminal. 'elected' is the agent that leads an election,
'holder' the agent that runs a job, and 'leader' the sidecar that leads Raft:

tenure dev kill elected (or holder, leader, node 2, agent 2); partition 2; heal; restart (or restart node 2); status

A killed agent restarts after 2 seconds, as under an orchestrator. A killed node stays down until 'restart'.
Ctrl-C stops everything and removes the state directory, unless --keep is given.
"""

StateDirOption = Annotated[
    Path,
    Option("--state-dir", help="The cluster's state directory. Only one cluster can use it at a time."),
]
Words = Annotated[list[str], Argument("elected | holder | leader | node N | agent N", help="The process to kill.")]
DEFAULT_STATE_DIR = Path(".tenure/dev")
REPLICAS_MAX = 100
# The examples are inside the package in an installation, and at the repository root in a checkout.
PACKAGED, CHECKOUT = (Path(__file__).resolve().parents[number] for number in (1, 2))
EXAMPLES = max((PACKAGED / "packaged" / "examples", CHECKOUT / "examples"), key=Path.exists)
# Prefixes of the settings that place a node in a cluster. All others, such as TENURE_TENANTS, are inherited.
PER_NODE_SETTINGS = (
    "node_id", "cluster_id", "peer", "bootstrap", "data_dir", "insecure", "socket", "agent_socket", "operator_socket",
    "grpc_", "http_", "page_", "join", "single",
)  # fmt: skip


def dev(
    context: click.Context,
    state_dir: StateDirOption = DEFAULT_STATE_DIR,
    examples: Annotated[
        Path,
        Option(help="The directory with the agents, jobs.yaml and inbox/.", show_default="the bundled examples"),
    ] = EXAMPLES,
    agents: Annotated[
        bool, Option("--agents/--no-agents", help="Start the example agents, or only the sidecars.")
    ] = True,
    replicas: Annotated[
        int | None,
        Option(
            "--replicas",
            metavar="N",
            min=1,
            max=REPLICAS_MAX,
            show_default="3",
            help="The number of replicas. A single replica of your command gets the terminal, so breakpoint() works; "
            "press Ctrl-T before each key of the cluster.",
        ),
    ] = None,
    keep: Annotated[
        bool,
        Option(
            "--keep",
            help="Reuse the data of the last run, and keep it on exit. Without this, kept data is moved aside.",
        ),
    ] = False,
    plain: Annotated[bool, Option("--plain", help="Print lines instead of drawing a screen.")] = False,
) -> None:
    # Click also calls this function before each subcommand, which needs only the directory.
    context.obj = None if context.get_parameter_source("state_dir") is ParameterSource.DEFAULT else state_dir
    if context.invoked_subcommand is not None:
        return
    command = context.meta.get("program")
    settings = inherited_settings()
    if replicas and not agents:
        raise UsageError("--replicas cannot be combined with --no-agents", todo="leave out one of them")
    if command is not None:
        if not agents or examples != EXAMPLES:
            flag = "--examples" if agents else "--no-agents"
            raise UsageError(f"{flag} cannot be combined with a command", todo=f"leave out {flag}")
        check_command(command)
        if tenant := os.environ.get("TENURE_TENANT"):
            settings = {"TENURE_TENANTS": tenant, "TENURE_AGENT_TENANT": tenant} | settings
    from sidecar.cli.terminal.outlet import replace_standard_output
    from sidecar.dev.run import Options, run

    # This process forwards the traffic between nodes. If it blocked on its output, the cluster would stall.
    replace_standard_output()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # shut down gracefully on Ctrl-C, even during startup
    arguments = [
        *(["--replicas", str(replicas)] if replicas and command else []),
        *(["--plain"] if plain else []),
        *(["--", *command] if command else ["--no-agents"]),  # The examples would add their jobs to the kept data.
    ]
    options = Options(
        state=state_dir,
        examples=examples if agents and not command else None,
        keep=keep,
        plain=plain,
        settings=settings,
        command=command or (),
        replicas=replicas or Options.replicas,
        program=this_command(state_dir)[0],
        arguments=arguments,
        hint=f'eval "$({shlex.join(this_command(state_dir))} env)"',
    )
    raise SystemExit(asyncio.run(run(options)))


def check_command(command: list[str]) -> None:
    """Raise UsageError unless the command's program exists and is executable."""
    if not command:
        raise UsageError("no command follows '--'", todo="name one, as in 'tenure dev -- python poller.py'")
    program = command[0]
    if shutil.which(program):
        return
    if os.path.isfile(program):
        todo = "put its interpreter before it, such as python or node, or make it executable and write its path"
    elif " " in program or "=" in program:
        todo = "no shell reads the command, so write: tenure dev -- sh -c 'COMMAND'"
    else:
        todo = "check its spelling and PATH, and activate your virtual environment"
    raise UsageError(f"cannot start {program!r}: no such executable", todo=todo)


def inherited_settings() -> dict[str, str]:
    """Return the settings in this process's environment that all nodes inherit."""
    from sidecar.config.settings import SETTINGS, variable

    names = [variable(name) for name in SETTINGS if not name.startswith(PER_NODE_SETTINGS)]
    return {name: os.environ[name] for name in names if name in os.environ}


def this_command(state_dir: Path) -> list[str]:
    """Return the ``tenure dev`` command line that works from a new terminal in this directory."""
    program = "tenure" if shutil.which("tenure") else os.path.relpath(sys.argv[0])
    if state_dir == DEFAULT_STATE_DIR:
        return [program, "dev"]
    return [program, "dev", "--state-dir", str(state_dir)]


def env(
    context: click.Context,
    agent: Annotated[
        bool, Option("--agent", help="Print the sockets with the agent role, instead of the operator sockets.")
    ] = False,
) -> None:
    """Print the environment variables that point a shell at this cluster: eval "$(tenure dev env)"."""
    from sidecar.dev.run import export

    status = send_order(context, {"order": "status"})["status"]
    field = "agent_address" if agent else "address"
    print(export("TENURE_ADDRESS", ",".join(node[field] for node in status["nodes"])))
    up = [node["name"] for node in status["nodes"] if node["running"]]
    page_node = up[0] if up else status["nodes"][0]["name"]
    print(export("TENURE_PAGE", status["pages"][page_node]))
    # If this command was started by its path, make a plain 'tenure' work in that shell too.
    here = Path(sys.argv[0]).absolute().parent
    if shutil.which("tenure") is None and (here / "tenure").exists():
        print(f"export PATH={shlex.quote(str(here))}:$PATH")


def redeploy(context: click.Context, json: Json = False) -> None:
    """Restart the replicas with the edited code. The cluster keeps its data.

    All replicas get SIGTERM and 30 seconds to stop, and then the new ones start. The command waits up to 15 seconds
    for them to connect, and its status is 1 if one exits instead.
    """
    answer = send_order(context, {"order": "redeploy"})
    report(answer, json)
    if answer["failed"]:
        raise SystemExit(1)


def kill(context: click.Context, target: Words, json: Json = False) -> None:
    """Send SIGKILL to the elected agent, the agent that runs a job, the Raft leader, or a given node or agent."""
    report(send_order(context, {"order": "kill", "target": parse_target(target)}), json)


def partition(
    context: click.Context,
    target: Annotated[list[str], Argument("N | elected | holder | leader", help="The node.")],
    one_way: Annotated[bool, Option("--one-way", help="Drop only the packets that the node sends.")] = False,
    json: Json = False,
) -> None:
    """Partition a node from the others. Packets are dropped, and connections stay open.

    'elected' and 'holder' mean the node of that agent.
    """
    report(send_order(context, {"order": "partition", "target": parse_target(target), "one_way": one_way}), json)


def heal(context: click.Context, json: Json = False) -> None:
    """Remove all network partitions."""
    report(send_order(context, {"order": "heal"}), json)


def restart(
    context: click.Context,
    target: Annotated[
        list[str] | None, Argument("NODE", help="The node to restart, such as 'node 2'.", show_default="all")
    ] = None,
    json: Json = False,
) -> None:
    """Start the nodes that are down, or restart a given node."""
    report(send_order(context, {"order": "restart", "target": parse_target(target or ["all"])}), json)


def status(context: click.Context, json: Json = False) -> None:
    """Show the nodes, the agents and the progress of their work."""
    facts = send_order(context, {"order": "status"})["status"]
    if json:
        output.print_json(facts)
        return
    print_status(facts)


def print_status(facts: dict[str, Any]) -> None:
    from sidecar.dev.view import election_line

    holder = "nobody"
    work = facts["work"]
    if facts["holder"]:
        holder = f"{facts['holder']}, token {facts['token']}"
    print(f"leader   {facts['leader'] or 'none'}, term {facts['term']}")
    print(f"holder   {holder}")
    for election in facts["elections"]:
        print(f"elected  {election_line(election)}")
    counts = {name: "-" if count is None else count for name, count in work.items()}
    print(f"work     {counts['posted']} posted in all")
    print(f"counts   twice {counts['twice']}, never {counts['never']}, partial {counts['partial']}\n")
    columns = ("name", "role", "term", "applied", "health", "cut_off", "pid", "address")
    nodes = ([node[column] or "-" for column in columns] for node in facts["nodes"])
    headings = ("node", "role", "term", "applied", "health", "partitioned", "pid", "address")
    output.print_table(headings, nodes, extra=("address",))
    print()
    output.print_table(
        ("agent", "running", "pid"),
        ((a["name"], "yes" if a["running"] else "no", a["pid"] or "-") for a in facts["agents"]),
    )
    print()
    output.line("metrics  " + ", ".join(f"{name} {url}/metrics" for name, url in facts["http"].items()))
    if facts["jobs"]:
        print()
        output.print_table(("job", "schedule", "switch", "now", "ok", "failed", "last"), map(job_row, facts["jobs"]))


# Maximum length of a schedule's description in the status table, in characters. 'tenure job show' prints all of it.
SCHEDULE_MAX = 48


def job_row(job: dict[str, Any]) -> tuple[object, ...]:
    totals = job["totals"]
    switch = f"{job['mode']} {job['switch']}" if job["switch"] else "-"
    now = ", ".join(run["agent"] for run in job["runs"]) or "-"
    last = next((each["status"] for each in job["last"]), "-")
    schedule = textwrap.shorten(job["schedule"], SCHEDULE_MAX, placeholder=" ...")
    return (job["name"], schedule, switch, now, totals["succeeded"], totals["failed"], last)


def parse_target(words: list[str]) -> str:
    """Return the canonical name of a node or agent: ``n2`` for ``node 2``, and ``agent-2`` for ``agent 2``."""
    match words:
        case ["node", number]:
            return f"n{number.removeprefix('n')}"
        case ["agent", number]:
            return f"agent-{number.removeprefix('agent-')}"
        case [word]:
            return word
    raise UsageError(f"not understood: {' '.join(words)}", todo="see 'tenure dev --help'")


def send_order(context: click.Context, what: dict[str, Any]) -> dict[str, Any]:
    """Send a request to the running 'tenure dev' through its control socket, and return the response."""
    from sidecar.dev.control import send
    from sidecar.dev.discovery import find_control_socket

    return asyncio.run(send(str(find_control_socket(context.obj)), what))


def report(answer: dict[str, Any], json: bool) -> None:
    if json:
        output.print_json(answer)
    else:
        print(answer["said"])
