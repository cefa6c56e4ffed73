"""``seamark doctor``: checks whether this host can run the cluster. It changes nothing."""

from __future__ import annotations

import os
import platform
import resource
from pathlib import Path

import click
from rich.console import Console
from rich.text import Text

from seamark._base.unknown_variables import unknown_variables
from seamark._protocol.setting_sources import config_files
from seamarkd.cli.checks import host, network
from seamarkd.cli.checks.check import Check, Level
from seamarkd.cli.checks.database import database
from seamarkd.cli.checks.suite_access import suite_access
from seamarkd.cli.options import UserPath, config_option
from seamarkd.common.one_account import user_name
from seamarkd.config.loading import VARIABLES, configured_keys, load
from seamarkd.config.running import START_AGAIN, kept_settings
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.config.shared_suite import owner_of
from seamarkd.config.slots import find_gpus
from seamarkd.exit_codes import CONFIGURATION, FAILED, SUCCEEDED
from seamarkd.views.text import printable

COLOURS: dict[Level, str] = {"ok": "green", "warning": "yellow", "problem": "red"}


@click.command()
@config_option
@click.option(
    "--hostfile",
    "hostfiles",
    type=UserPath(path_type=Path),
    multiple=True,
    help="Also check a HOSTFILE of scripts/cluster-up.sh. Its hosts are not contacted.",
)
def doctor(config: Path | None, hostfiles: tuple[Path, ...]) -> int:
    """Checks whether this host can run the cluster.

    \b
    Examples:
      seamark doctor
      seamark doctor --hostfile hosts

    \b
    Exit codes:
      0    no problems; there may be warnings
      1    there is a problem; the arrow below it says what to do
      78   the configuration is invalid
    """
    console = Console()
    files = config_files(config, os.environ)
    try:
        settings = load(config, os.environ, {})
    except SettingsError as error:
        for problem in error.problems:
            show(console, Check("problem", f"configuration: {problem}"))
        return CONFIGURATION
    show(console, Check("ok", f"configuration: {', '.join(map(str, files)) or 'no file, only defaults'}"))
    user = user_name(owner_of(settings.coordinator.address) if settings.guest else os.geteuid())
    gpus = find_gpus(os.environ)
    checks = [
        *(
            Check("warning", problem, "correct the name, or unset it")
            for problem in unknown_variables(os.environ, VARIABLES)
        ),
        *_running_daemons(settings, config),
        *(check for path in hostfiles for check in network.hostfile(path)),
        *network.addresses(settings),
        *database(settings),
        network.agent_host(settings),
        *host.directories(settings),
        host.keys(settings),
        host.access_check(suite_access(settings, user)),
        host.files_limit(*resource.getrlimit(resource.RLIMIT_NOFILE)),
        host.processes_limit(resource.getrlimit(resource.RLIMIT_NPROC)[0]),
        host.kernel(platform.release()),
        *host.versions(),
        *host.nccl(host.nccl_of_torch(gpus)),
        host.supervisor(),
        *host.gpus_and_slots(settings.agent.slots, gpus, os.cpu_count() or 1),
        *host.health(settings),
    ]
    for check in checks:
        show(console, check)
    return FAILED if any(check.level == "problem" for check in checks) else SUCCEEDED


def _running_daemons(settings: Settings, config: Path | None) -> list[Check]:
    kept = kept_settings(settings, configured_keys(config, os.environ, {}))
    return [Check("warning", kept, START_AGAIN)] if kept else []


def show(console: Console, check: Check) -> None:
    """Prints a check, and its advice on a second line."""
    console.print(Text.assemble((f"{check.level:8}", COLOURS[check.level]), printable(check.text)), soft_wrap=True)
    if check.advice:
        console.print(Text(f"        → {printable(check.advice)}"), soft_wrap=True)
