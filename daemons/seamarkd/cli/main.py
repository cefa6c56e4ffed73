"""The ``seamark`` command: its sub-commands, and the exit codes of errors."""

from __future__ import annotations

import gc
import logging
import sys
from importlib import import_module

import click

from seamark._base.container_init import fork_below_init
from seamark._base.exit_code_file import take_directory, write_exit_code
from seamark._protocol.codec import ProtocolError
from seamark._protocol.releases import VERSION
from seamarkd.cli.help_pages import TwoHelpPages
from seamarkd.config.settings import SettingsError
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION, INTERRUPTED, UNREACHABLE, USAGE
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import WarningFormatter, echo
from seamarkd.views.text import printable

SUMMARY = """
  With --auto-resume, resumes an unchanged PyTorch training when a process
  dies, a collective hangs or a host is taken away. It replaces torchrun:

    seamark run --standalone --nproc-per-node 4 --auto-resume train.py

Train:
  run          Run a script, and resume it after a failure.
  verify       Test whether a script resumes with the same results.
  checkpoints  List the saved steps of a run, or export its weights.
  cancel       End a job.
  resume       Submit a stopped job of the cluster again.

Look at a job:
  status       What runs now, and what a failure would cost.
  why          What failed, and how long each restart took.
  logs         The output of all ranks, from all hosts.
  report       What the failures of this week cost, by host or job.

Run a standing cluster, for several jobs:
  up, down     Start or stop this host's daemons under supervisord.
  doctor       Check whether this host can run them.
  keys         Create the keys for a cluster on several hosts.
  drain        Move all workers off a node.

Options:
  --version    Show the version.
  --help-all   Show all commands, and the exit codes.

seamark COMMAND --help has examples. The guide begins at docs/guide/start.md.
"""
GROUPS = {
    "Train": ("run", "verify", "checkpoints", "cancel", "resume"),
    "Look at a job": ("status", "why", "logs", "events", "report", "manifest"),
    "Run a standing cluster": ("up", "down", "restart", "doctor", "keys", "restore", "fail"),
    "Manage its nodes": ("drain", "undrain", "leave", "forget"),
}
EXIT_CODES = """
\b
Exit codes:
  0    success                              64   the command line is wrong
  1    the job failed; there is a problem   78   a setting, file or directory can't be used
  2    no daemon, host or bucket answers    130  stopped by Ctrl-C
  3    no restart helps (RestartAbort)      143  stopped by SIGTERM
"""

COMMANDS = {
    "cancel": "control",
    "checkpoints": "checkpoints",
    "doctor": "checks.doctor",
    "down": "suite.down",
    "drain": "control",
    "events": "show.events",
    "fail": "control",
    "forget": "control",
    "keys": "keys",
    "leave": "suite.leave",
    "logs": "show.logs",
    "manifest": "show.manifest",
    "report": "show.report",
    "restart": "suite.restart",
    "restore": "suite.restore",
    "resume": "run.resume",
    "run": "run.command",
    "status": "show.status",
    "undrain": "control",
    "up": "suite.up",
    "verify": "verify.command",
    "why": "show.why",
}
"""Maps each sub-command to the module of ``seamarkd.cli`` that defines it."""


class Commands(TwoHelpPages, click.Group):
    """A click group that imports sub-commands lazily. Importing all of them takes longer than most commands run."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        module = COMMANDS.get(cmd_name)
        return getattr(import_module(f"seamarkd.cli.{module}"), cmd_name) if module else None

    def help_rows(self, ctx: click.Context) -> dict[str, tuple[str, str]]:
        rows = super().help_rows(ctx)
        for name in COMMANDS:
            command = self.get_command(ctx, name)
            assert command is not None
            rows[name] = name, command.get_short_help_str(limit=sys.maxsize)
        return rows


@click.group(
    cls=Commands,
    summary=SUMMARY,
    groups=GROUPS,
    epilog=EXIT_CODES,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(VERSION, prog_name="seamark")
def cli() -> None:
    """Resumes distributed PyTorch training after failures. seamark COMMAND --help has examples."""


def main() -> None:
    """Runs the command line, and exits with its exit code."""
    fork_below_init()
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(WarningFormatter())
    _import_command(sys.argv[1:2])
    directory = take_directory()
    code = _run_command()
    write_exit_code(directory, code)
    sys.exit(code)


def _run_command() -> int:
    """Runs the command line, prints its error if it has one, and returns its exit code."""
    try:
        code = cli.main(standalone_mode=False)
    except click.UsageError as error:
        click.UsageError(_printable_lines(error.format_message()), error.ctx).show()
        return USAGE
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort:
        return INTERRUPTED
    except (CommandError, ProtocolError, StateError, PermissionError, SettingsError) as error:
        echo(*f"seamark: {error}".split("\n"), err=True)
        if isinstance(error, CommandError):
            return error.code
        return UNREACHABLE if isinstance(error, ProtocolError) else CONFIGURATION
    return code if isinstance(code, int) else 0


def _import_command(names: list[str]) -> None:
    """Imports a sub-command with garbage collection disabled, then calls ``gc.freeze()``.

    Otherwise the collector would scan all modules during the import, and again at exit.
    """
    gc.disable()
    for name in COMMANDS.keys() & names:
        import_module(f"seamarkd.cli.{COMMANDS[name]}")
    gc.freeze()
    gc.enable()


def _printable_lines(text: str) -> str:
    """Escapes control characters except newlines, because an error message may quote untrusted names."""
    return "\n".join(map(printable, text.split("\n")))
