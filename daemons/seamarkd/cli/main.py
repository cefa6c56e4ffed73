"""The ``seamark`` command: its sub-commands, and the exit codes of errors."""

from __future__ import annotations

import gc
import sys
from importlib import import_module

import click

from seamark._base.container_init import fork_below_init
from seamark.protocol.codec import ProtocolError
from seamarkd.config.settings import SettingsError
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION, INTERRUPTED, UNREACHABLE, USAGE
from seamarkd.remote.errors import CommandError
from seamarkd.views.text import printable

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
    "run": "run.command",
    "status": "show.status",
    "undrain": "control",
    "up": "suite.up",
    "verify": "verify.command",
    "why": "show.why",
}
"""Maps each sub-command to the module of ``seamarkd.cli`` that defines it."""


class Commands(click.Group):
    """A click group that imports sub-commands lazily. Importing all of them takes longer than most commands run."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        module = COMMANDS.get(cmd_name)
        return getattr(import_module(f"seamarkd.cli.{module}"), cmd_name) if module else None


@click.group(cls=Commands, epilog=EXIT_CODES, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="seamark", prog_name="seamark")
def cli() -> None:
    """Keeps distributed PyTorch training running through faults.

    \b
    One job on this host, without any setup:
      seamark run --standalone --nproc-per-node 4 train.py --steps 1000
      seamark verify --nproc-per-node 2 train.py      does the script really survive a fault?
      seamark why                     what failed, and how long each restart took
      seamark checkpoints list .      the saved steps; export writes the weights of one

    \b
    Several jobs or hosts, with the daemons in the background (the cluster):
      seamark up                      start the daemons on this host
      seamark run --nproc-per-node 4 train.py
      seamark status                  daemons, nodes, jobs and ranks
      seamark logs train-3f2a         the output of a job's ranks
      seamark why train-3f2a          what failed, and how long each restart took
      seamark report                  what the faults of this week cost, by host or job
      seamark down                    end the jobs and the daemons
      seamark keys --help             keys for a cluster on several hosts
    """


def main() -> None:
    """Runs the command line, and exits with its exit code."""
    fork_below_init()
    _import_command(sys.argv[1:2])
    try:
        code = cli.main(standalone_mode=False)
    except click.UsageError as error:
        click.UsageError(_printable_lines(error.format_message()), error.ctx).show()
        sys.exit(USAGE)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except click.Abort:
        sys.exit(INTERRUPTED)
    except (CommandError, ProtocolError, StateError, PermissionError, SettingsError) as error:
        click.echo(f"seamark: {_printable_lines(str(error))}", err=True)
        if isinstance(error, CommandError):
            sys.exit(error.code)
        sys.exit(UNREACHABLE if isinstance(error, ProtocolError) else CONFIGURATION)
    sys.exit(code if isinstance(code, int) else 0)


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
