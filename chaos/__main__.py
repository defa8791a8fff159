"""Entry point of ``python -m chaos COMMAND``. Each command tests Tenure's guarantees in a different way."""

from __future__ import annotations

import argparse
import importlib
import os
import sys
import traceback

from scripts.releases import ReleaseError

# The help text of each command, and the module whose ``main`` runs it. A module is imported only when it is needed.
COMMANDS = {
    "sim": ("simulate whole clusters in virtual time, one run per seed", "chaos.sim.campaign"),
    "live": ("run real sidecars under load and faults, and check the results", "chaos.live.command"),
    "overload": ("check that backlogs, floods and restarts end no healthy session", "chaos.live.overload.command"),
    "emails": ("check that an agent emails 200 customers exactly once under faults", "chaos.emails.command"),
    "handlers": ("check that generated handlers end as undisturbed runs would", "chaos.handlers.command"),
    "check": ("check saved histories", "chaos.checking.command"),
    "mutants": ("check that the simulator catches each mutant (deliberate bug)", "chaos.sim.hunt"),
    "long": ("spend an hour on simulation, handlers and live faults, with new seeds", "chaos.long"),
    "smoke": ("run the example agents under faults (about two minutes)", "chaos.live.command"),
}
# The names that `smoke` accepts, and the `live` scenario that each one runs. The first two run by default.
SMOKE = {
    "agent": "agent-scheduled-job-leader-election-smoke",
    "llm": "llm-scheduled-job-leader-election-smoke",
    "lease": "holder-lost",
}


def main(arguments: list[str]) -> int:
    # Set this before gRPC is imported. Otherwise gRPC logs a message for every sidecar that is killed.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    parser = argparse.ArgumentParser(prog="python -m chaos", description="Test Tenure's guarantees under faults.")
    commands = parser.add_subparsers(dest="command", required=True, metavar="|".join(COMMANDS))
    for name, (about, _) in COMMANDS.items():
        commands.add_parser(name, help=about, add_help=False)
    options, rest = parser.parse_known_args(arguments)
    if options.command == "smoke":
        named = [SMOKE[word] for word in rest if word in SMOKE] or list(SMOKE.values())[:2]
        rest = [*named, *(word for word in rest if word not in SMOKE)]
    try:
        return int(importlib.import_module(COMMANDS[options.command][1]).main(rest))
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130  # the shell convention for SIGINT
    except BrokenPipeError:  # the reader, such as `head`, closed the pipe
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except ReleaseError as error:
        print(f"chaos: {error}", file=sys.stderr)
        return 2
    except Exception:  # noqa: BLE001  Python would exit with 1, which means a violated guarantee
        traceback.print_exc()
        print("chaos: the test itself has failed, so it has no verdict", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
