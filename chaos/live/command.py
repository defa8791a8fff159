"""``python -m chaos live``: runs scenarios in sequence, checks each history, and writes one combined report."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import grpc.aio
import msgspec
from tenure._session.connection import addresses
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from chaos import report
from chaos.checking import check_history, exit_status, poller
from chaos.formatting import format_availability, format_counts
from chaos.history import History, HistoryError, load, save
from chaos.live import faults, scenario
from chaos.live.fault_kinds import KINDS
from chaos.live.mutants import MUTANT_VARIABLE
from chaos.live.network import NETWORKS
from chaos.live.requests import Access
from chaos.live.run import ExternalCluster, Run
from chaos.live.scenario import Scenario, ScenarioError
from chaos.live.schedule import AgentsError
from chaos.live.user_agents import Program
from chaos.report.election import format_elections
from chaos.verdict import Verdict
from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import StateDir

EXIT_USAGE = 2
EXIT_SIGNALLED = 130
STATE = Path(".tenure/chaos")
REPORT = Path("chaos-report")
STATUS_TIMEOUT_S = 5.0
# This scenario is a program with its own command and report. It runs after the others.
OVERLOAD = "overload"
LOAD_HELP = "measure the cluster's maximum throughput, then run at this percentage of it (default: the scenario's rate)"


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    if options.list:
        return _list_scenarios()
    if options.faults:
        return _list_faults()
    if OVERLOAD not in options.scenarios:
        return _run_scenario_files(options)
    options.scenarios = [name for name in options.scenarios if name != OVERLOAD]
    status = _run_scenario_files(options) if options.scenarios else 0
    if status in (EXIT_USAGE, EXIT_SIGNALLED):
        return status
    # Imported late, because it needs the package `scripts`, which the suite's image lacks.
    from chaos.live.overload import command as overload

    statuses = (status, overload.main(["--report", str(options.report), "--state-dir", str(options.state_dir)]))
    return next((each for each in (EXIT_SIGNALLED, 1, EXIT_USAGE, 3) if each in statuses), 0)


def _run_scenario_files(options: argparse.Namespace) -> int:
    try:
        return asyncio.run(_run_until_signal(options))
    except (ScenarioError, DevError, AgentsError, HistoryError, OSError) as error:
        print(f"chaos live: {error}", file=sys.stderr)
        return EXIT_USAGE


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos live",
        description="Run real sidecars and clients under load, inject faults, and check every response afterwards.",
        epilog="exit status: 0 passed; 1 a guarantee was violated; 2 could not run; "
        "3 slow recovery, low availability or leftover state; 130 interrupted",
    )
    add = parser.add_argument
    add(
        "scenarios",
        nargs="*",
        metavar="SCENARIO",
        help="scenario names, files, or groups: election, failover, regression, exploratory, single, smoke, against "
        "(default: regression; single with --mistakes; against with --against)",
    )
    add("--list", action="store_true", help="list the built-in scenarios")
    add("--faults", action="store_true", help="list the faults that a scenario can inject")
    add("--seed", type=int, help="seed for the faults and the load (default: random)")
    add("--minutes", type=_number(0, 10_000), default=0.0, help="repeat with new seeds for this many minutes")
    add("--load", type=_number(1, 100), default=0, metavar="PERCENT", help=LOAD_HELP)
    add(
        "--mistakes",
        action="store_true",
        help="apply each scenario's mutant (deliberate bug), and fail if the scenario does not catch it",
    )
    add("--network", choices=sorted(NETWORKS), help="network between the sidecars (default: the scenario's)")
    add(
        "--report",
        type=Path,
        default=REPORT,
        metavar="DIR",
        help=f"directory for the report and histories (default: {REPORT})",
    )
    add(
        "--state-dir",
        type=Path,
        default=STATE,
        metavar="DIR",
        help=f"working directory, removed after the run (default: {STATE})",
    )
    own_agent = parser.add_argument_group(
        "your own agent", "Run your agent next to each sidecar under the same faults, and check the effects it records."
    )
    own_agent.add_argument(
        "--agent", metavar="COMMAND", help="command that starts the agent, such as 'python my_agent.py'"
    )
    own_agent.add_argument("--jobs", metavar="FILE", help="the agent's job file, as for 'tenure job apply'")
    own_agent.add_argument(
        "--effects", metavar="FILE", help="file in which the agent records effects (see chaos/README.md)"
    )
    external = parser.add_argument_group(
        "an existing cluster", "Run only the load and the checks. You can inject your own faults during the run."
    )
    external.add_argument("--against", nargs="+", metavar="ADDRESS", help="sidecar addresses: unix:/path or host:port")
    external.add_argument("--tenant", default="default", help="tenant to run the load in (default: default)")
    external.add_argument("--tls-ca", type=_absolute, default="", metavar="FILE", help="CA certificate (PEM)")
    external.add_argument("--tls-cert", type=_absolute, default="", metavar="FILE", help="client certificate (PEM)")
    external.add_argument("--tls-key", type=_absolute, default="", metavar="FILE", help="client private key (PEM)")
    external.add_argument("--insecure", action="store_true", help="allow unencrypted connections to other machines")
    options = parser.parse_args(arguments)
    if any(own := (options.agent, options.jobs, options.effects)) and not all(own):
        parser.error("--agent, --jobs and --effects must be used together")
    if OVERLOAD in options.scenarios:
        for name in ("against", "agent", "mistakes", "load", "minutes", "network"):
            if getattr(options, name):
                parser.error(f"{OVERLOAD} does not support --{name}; see 'python -m chaos {OVERLOAD} --help'")
    return options


def _number(least: int, most: int) -> Callable[[str], float]:
    def read(text: str) -> float:
        with contextlib.suppress(ValueError):
            if least <= (number := float(text)) <= most:
                return number
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from {least} to {most}")

    return read


def _absolute(path: str) -> str:
    """Make a path absolute, because the agents run in a different working directory."""
    return str(Path(path).absolute()) if path else ""


def _list_scenarios() -> int:
    for name, path in scenario.built_in().items():
        print(f"{path.parent.name:<12} {name:<22} {scenario.find(name).about}")
    print(f"{OVERLOAD:<12} {OVERLOAD:<22} A backlog, floods and restarts must end no healthy session.")
    return 0


def _list_faults() -> int:
    for name, kind in KINDS.items():
        defaults = ", ".join(f"{option}: {value}" for option, value in kind.options.items())
        print(f"{name:<16} {kind.about.format(targets='TARGET', **kind.options)}")
        if defaults:
            print(f"{'':<16}   options: {{{defaults}}}")
        if all(problems := [faults.missing(name, network) for network in NETWORKS]):
            print(f"{'':<16}   unavailable: {problems[0]}")
    print(f"\nTARGET is one of {', '.join(faults.TARGET_WORDS)}, or a name (n1, ...). Separate several with commas.")
    return 0


async def _run_until_signal(options: argparse.Namespace) -> int:
    """Run the selected scenarios. On SIGINT, SIGTERM or SIGHUP, cancel them and clean up what they started."""
    task = asyncio.create_task(_campaign(options))
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        print("interrupted; all processes were stopped", file=sys.stderr)
        return EXIT_SIGNALLED


# ---- running scenarios -----------------------------------------------------------------------------------------------


async def _campaign(options: argparse.Namespace) -> int:
    """Run the selected scenarios, write the report, and return the worst exit status of all runs."""
    default_group = "against" if options.against else "single" if options.mistakes else "regression"
    found = _load_scenarios(options.scenarios or [default_group])
    if options.mistakes:
        found = [(word, chosen) for word, chosen in found if chosen.mistake]
    external_cluster = await _discover_cluster(options) if options.against else None
    histories = options.report / "histories"
    histories.mkdir(parents=True, exist_ok=True)  # fail before the runs if the directory cannot be created
    saved: list[tuple[Path, Verdict]] = []
    end_s = time.monotonic() + options.minutes * 60
    state_dir = StateDir(options.state_dir)
    state_dir.open(keep=False)
    try:
        for (word, chosen), seed in _plan(found, options.seed, end_s):
            if options.agent:
                program = Program(command=options.agent, jobs=options.jobs, effects=options.effects)
                chosen = msgspec.structs.replace(chosen, agent=program)
            network, problem = choose_network(chosen, options.network)
            if external_cluster is None and problem:
                print(f"{chosen.name}: skipped. {problem}", flush=True)
                continue
            print(f"\n{chosen.name} (seed {seed}): {chosen.about}", flush=True)
            if options.mistakes:
                os.environ[MUTANT_VARIABLE] = chosen.mistake
                print(f"  with mutant: {chosen.mistake}", flush=True)
            run = Run(
                chosen,
                seed,
                _repeat_command(word, seed, options),
                state_dir.root / f"{len(saved)}",
                _progress_printer(),
            )
            if external_cluster is not None and chosen.faults:
                print("  skipping the scenario's faults: --against never injects faults")
            ours = run.on_local_cluster
            history = await (
                ours(network, options.load) if external_cluster is None else run.on_external_cluster(external_cluster)
            )
            saved.append(_save_and_check(history, histories))
    finally:
        state_dir.close(keep=False)
        if saved:  # write the report even after an interruption
            path = report.write(((load(path), verdict) for path, verdict in saved), options.report)
            if len(saved) > 1:
                _print_elections([verdict for _, verdict in saved])
            print(f"\nreport: {path}", flush=True)
            _repeat_findings(saved)
    if not saved:
        raise DevError("none of the selected scenarios can run on this machine")
    if options.mistakes:
        survived = [path.name for path, verdict in saved if verdict.clean]
        print(f"mutants that were not caught: {', '.join(survived) or 'none'}")
        return int(bool(survived))
    statuses = [exit_status(verdict) for _, verdict in saved]
    return next((status for status in (1, 3) if status in statuses), 0)


def _progress_printer() -> Callable[[str], None]:
    """Return a function that prints progress messages, each prefixed with the seconds since this call."""
    began_s = time.monotonic()
    return lambda text: print(f"{time.monotonic() - began_s:7.1f} s  {text}", flush=True)


def _load_scenarios(names: Sequence[str]) -> list[tuple[str, Scenario]]:
    """Load the named scenarios and scenario groups. Pair each scenario with the name or path that selects it."""
    found = []
    for name in names:
        in_group = [each for each, path in scenario.built_in().items() if path.parent.name == name]
        found += [(each, scenario.find(each)) for each in in_group or [name]]
    return found


def _plan(
    found: Sequence[tuple[str, Scenario]], seed: int | None, end_s: float
) -> Iterator[tuple[tuple[str, Scenario], int]]:
    """Yield each scenario once with a seed. Then repeat the scenarios with new seeds until ``end_s``."""
    rng = random.Random(seed)
    rounds = 0
    while rounds == 0 or time.monotonic() < end_s:
        for each in found:
            if rounds and time.monotonic() >= end_s:
                return
            yield each, seed if seed is not None and not rounds else rng.randrange(1 << 31)
        rounds += 1


def choose_network(chosen: Scenario, wanted: str | None) -> tuple[str, str]:
    """Choose the network type. Return (type, problem), where the problem is "" if this machine supports the type.

    ``wanted`` comes from --network and is binding. The scenario's own setting is only a preference.
    """
    preferred = chosen.cluster.network
    order = [wanted] if wanted else sorted(NETWORKS, key=lambda name: name != preferred)
    problems = {name: _problem(chosen, name) for name in order}
    network = next((name for name in order if not problems[name]), order[0])
    return network, problems[network]


def _problem(chosen: Scenario, network: str) -> str:
    return next(filter(None, (faults.missing(kind, network) for kind in chosen.kinds())), NETWORKS[network].missing())


def _repeat_command(word: str, seed: int, options: argparse.Namespace) -> str:
    """Return the shell command that repeats this run."""
    words = ["python", "-m", "chaos", "live", word, "--seed", str(seed)]
    words += ["--load", f"{options.load:g}"] if options.load else []
    words += ["--network", options.network] if options.network else []
    for name in ("agent", "jobs", "effects"):
        if given := getattr(options, name):
            words += [f"--{name}", given]
    if options.against:
        words += ["--against", *options.against, *["--insecure"] * options.insecure]
        words += ["--tenant", options.tenant] if options.tenant != "default" else []
        for name in ("ca", "cert", "key"):
            if path := getattr(options, f"tls_{name}"):
                words += [f"--tls-{name}", path]
    return shlex.join(words)


def _save_and_check(history: History, histories: Path) -> tuple[Path, Verdict]:
    """Save a history, check it, and print the verdict. Saving comes first, so the history survives a checker crash."""
    path = histories / f"{history.header.scenario}-{history.header.seed}.jsonl.gz"
    save(history, path)
    verdict = check_history(history)
    _print_elections([verdict])
    if summary := poller.summarize(history):
        print(f"  {summary}")
    looked_at = f"{len(history.operations):,} operations, {len(history.faults)} faults"
    print(f"  {history.header.scenario}: {format_counts(history, verdict)}: {looked_at} ({path})")
    print(f"  {format_availability(verdict.service)}")
    _print_findings(verdict)
    return path, verdict


def _print_elections(verdicts: Sequence[Verdict]) -> None:
    for line in format_elections(verdicts):
        print(line)


def _print_findings(verdict: Verdict) -> None:
    if verdict.overload:
        print(f"  {verdict.overload}")
    for subject in verdict.undecided[:5]:
        print(f"    undecided: {subject}")
    for finding in verdict.findings[:5]:
        print(f"    {finding.kind}, {finding.subject}: {finding.text}", flush=True)


def _repeat_findings(saved: Sequence[tuple[Path, Verdict]]) -> None:
    """Repeat the findings at the end of the output, because long logs are often cut to their last lines."""
    for path, verdict in saved:
        if not verdict.clean:
            print(f"  failed: {path}")
            _print_findings(verdict)
            print(f"    to see the requests and cluster events: python -m chaos check {path}")


# ---- external clusters -----------------------------------------------------------------------------------------------


async def _discover_cluster(options: argparse.Namespace) -> ExternalCluster:
    """Ask each --against address for its node id. Raise ``DevError`` if a sidecar does not respond."""
    access = Access(
        tenant=options.tenant,
        tls_ca=options.tls_ca,
        tls_cert=options.tls_cert,
        tls_key=options.tls_key,
        insecure=options.insecure,
    )
    found: dict[str, str] = {}
    for address in options.against:
        async with _channel(address, access) as channel:
            status = cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus
            try:
                answer: cluster_pb2.GetStatusResponse = await status(
                    cluster_pb2.GetStatusRequest(), timeout=STATUS_TIMEOUT_S
                )
            except grpc.aio.AioRpcError as error:
                hint = "" if options.tls_cert or address.startswith("unix:") else "; it may require --tls-cert"
                raise DevError(f"no sidecar responds at {address}: {error.details()}{hint}") from None
        if answer.node_id in found:
            raise DevError(f"{found[answer.node_id]} and {address} are the same node, {answer.node_id}")
        found[answer.node_id] = address
    return ExternalCluster(found, access)


def _channel(address: str, access: Access) -> grpc.aio.Channel:
    try:
        found = addresses.parse_addresses(address)[0]
    except ValueError as error:
        raise DevError(str(error)) from None
    if not (found.local or access.insecure or access.credentials()):
        raise DevError(f"{address} is remote: pass --tls-ca, --tls-cert and --tls-key, or --insecure for no TLS")
    return access.channel(address)
