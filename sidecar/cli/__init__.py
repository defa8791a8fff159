"""Entry point of the ``tenure`` command.

Each group of commands has its own module, which parses arguments, calls a sidecar and prints the result. Slow imports
are deferred until they are needed, so that commands start quickly.

All commands use these exit statuses, unless their help lists others:

==  ============================================================================================
0   success
1   rejected or failed: the operation did not happen, and will not happen later
2   invalid command line or configuration
3   outcome unknown: the operation may have happened, or may still happen. Check the state before you retry
4   nothing was done, because no sidecar, leader or quorum could be reached
130 interrupted
==  ============================================================================================
"""

from __future__ import annotations

import gc
import io
import os
import signal
import sys
from collections.abc import Callable, Iterable

# Commands that run the user's programs as child processes.
PROGRAM_RUNNERS = ("worker", "lock")
# Long-running commands. They need Python's normal cleanup at exit.
LONG_RUNNING = ("serve", "dev", *PROGRAM_RUNNERS)
# The number of allocations between garbage collections in a short command. It is high because such a command creates
# little garbage.
GC_THRESHOLD = 100_000
# Options that may precede the command name and take a value.
OPTIONS_WITH_VALUE = ("--address", "--tenant", "--timeout", "--tls-ca", "--tls-cert", "--tls-key", "-o", "--output")
# Exit status when standard output is a pipe that its reader has closed. Shells report the same status for SIGPIPE.
BROKEN_PIPE = 128 + signal.SIGPIPE
# Called when a signal ends the process.
BEFORE_EXIT: list[Callable[[], None]] = []


def entry() -> None:
    """Run the ``tenure`` executable.

    Short commands exit without interpreter cleanup, which would take longer than their call to the sidecar.
    """
    long_running = find_command_name(sys.argv[1:]) in LONG_RUNNING
    if not long_running:
        gc.set_threshold(GC_THRESHOLD)
    try:
        main()
    except SystemExit as end:
        if long_running or not isinstance(end.code, int):
            raise
        # os._exit does not flush.
        print(end="", file=sys.stderr, flush=True)
        os._exit(end.code)


def main() -> None:
    """Run the command in ``sys.argv``, and raise SystemExit with its exit status."""
    command = find_command_name(sys.argv[1:])
    install_exit_handlers(is_sidecar=command == "serve")
    # Start 'tenure serve' without loading click, which saves memory. Only click can parse "--", though.
    if sys.argv[1:2] == ["serve"] and "--" not in sys.argv:
        from sidecar.cli.serve import run
    else:
        from sidecar.cli.app import run

    if command in PROGRAM_RUNNERS:
        from tenure._jobs.commands.child import GuardedChild

        from sidecar.cli.terminal.outlet import replace_standard_error

        # These commands supervise a program. They must keep track of its descendants, and never block on output.
        GuardedChild.adopt_orphans()
        replace_standard_error()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # escape characters that the locale cannot encode

    try:
        status = run(sys.argv[1:])
        # Flush here, so that a closed pipe raises inside this ``try``.
        print(end="", flush=True)
    except BrokenPipeError:  # for example, 'tenure job ls | head'
        # Redirect standard output to /dev/null. Otherwise Python's flush at exit would hit the closed pipe again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        status = BROKEN_PIPE
    sys.exit(status)


def find_command_name(arguments: Iterable[str]) -> str:
    """Return the first argument that is neither an option nor an option's value, or "" if there is none."""
    words = iter(arguments)
    for word in words:
        if not word.startswith("-"):
            return word
        if word in OPTIONS_WITH_VALUE:
            next(words, None)
    return ""


def install_exit_handlers(*, is_sidecar: bool) -> None:
    """Make Ctrl-C and termination signals exit the process without a traceback.

    Call this before the slow imports, which take most of a short command's time. Commands that need a graceful shutdown
    install their own handlers later.

    Explicit handlers are needed because PID 1 of a container receives only the signals that it handles. A sidecar that
    is signalled during startup exits with status 0, just like a running sidecar. Other commands exit with 128 + the
    signal number.
    """

    def end(number: int, _: object) -> None:
        try:
            print(end="", flush=True)  # os._exit does not flush.
            for report in BEFORE_EXIT:
                report()
        finally:
            os._exit(0 if is_sidecar else 128 + number)

    handled = (signal.SIGTERM, signal.SIGINT) if is_sidecar else (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    for number in handled:
        # Leave ignored signals ignored, so that nohup keeps working.
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, end)
