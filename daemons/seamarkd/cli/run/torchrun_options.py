"""The options of torchrun that ``seamark run`` takes besides its own.

Some have an effect, and ``TorchrunOptions`` has their values. The others are accepted, and one line says why Seamark
does not need them. As in torchrun, the environment variable PET_<OPTION> sets the default of an option.

If the same command is started on every host, as torchrun needs it, one of them submits the job. The others follow
it, and end with its result. Without a running cluster, the commands form their own (``job_cluster.py``).
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Collection
from typing import Any

import click
from click.shell_completion import get_completion_class

from seamarkd.cli.run.shown_ranks import PREFIX, LocalRanks, ShownRanks, Streams
from seamarkd.config.rendezvous import RendezvousOptions

NO_RENDEZVOUS = "Seamark's daemons know where the ranks run"
OWN_LOG = "each rank writes to a log file of its own (--log-dir)"
SEARCH = "seamark logs JOB | grep finds these lines"
NOT_NEEDED = {
    "rdzv_backend": NO_RENDEZVOUS,
    "rdzv_conf": NO_RENDEZVOUS,
    "rdzv_id": NO_RENDEZVOUS,
    "rdzv_endpoint": NO_RENDEZVOUS,
    "master_addr": NO_RENDEZVOUS,
    "node_rank": NO_RENDEZVOUS,
    "local_addr": NO_RENDEZVOUS,
    "logs_specs": OWN_LOG,
    "duplicate_stdout_filters": SEARCH,
    "duplicate_stderr_filters": SEARCH,
    "monitor_interval": "an agent sees the end of a rank at once",
    "exit_barrier_timeout": "a job ends when its last rank has ended, on any node",
    "start_method": "ranks are forked from a process that has imported torch (--preload)",
    "event_log_handler": "seamark events prints the events of all jobs",
    "signals_to_handle": "SIGTERM, SIGINT, SIGUSR1 and SIGUSR2 always reach the ranks",
    "use_env": "LOCAL_RANK is always in the environment",
}
"""Maps each ignored torchrun option to the reason why Seamark does not need it."""
NAMES_THE_JOB = frozenset({"rdzv_id", "rdzv_endpoint", "master_addr", "node_rank"})
"""Options that say which commands on several hosts belong together (see ``common_name``)."""

SHORTEST_ABBREVIATION = 5
"""The min length of an abbreviated option name."""

_GIVEN = "seamarkd.torchrun"


_OPTIONS: list[tuple[tuple[str, ...], dict[str, Any]]] = [
    (("--role",), {"metavar": "NAME", "help": "ROLE_NAME of the ranks. Default: default."}),
    (("--no-python",), {"is_flag": True, "help": "SCRIPT is a program of any kind, and not run by Python."}),
    (
        ("--virtual-local-rank",),
        {"is_flag": True, "help": "--gpu-binding single, and each rank has LOCAL_RANK 0, the number of its only GPU."},
    ),
    (
        ("-r", "--redirects"),
        {
            "type": Streams.TYPE,
            "help": "Streams that go only to the logs. 1: stdout. 2: stderr. 3: both. 0:1,2:3: of local ranks 0 and 2.",
        },
    ),
    (("-t", "--tee"), {"type": Streams.TYPE, "help": "Streams that are printed with the rank before each line."}),
    (("--local-ranks-filter",), {"type": LocalRanks(), "help": "Print only these local ranks, such as 0,1."}),
    (
        ("--log-line-prefix-template",),
        {
            "variables": ["TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"],
            "metavar": "TEXT",
            "help": "What stands before each line of --tee, with ${role_name}, ${local_rank}, ${rank}, ${hostname}.",
        },
    ),
    (
        ("--shutdown-timeout",),
        {
            "type": click.FloatRange(min=0.0),
            "variables": ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"],
            "metavar": "SECONDS",
            "help": "How long the ranks may take to end after SIGTERM or Ctrl-C. Default: 30.",
        },
    ),
    (
        ("--rdzv-id",),
        {
            "metavar": "ID",
            "help": "With several nodes: commands with the same ID, on any host, have one job in common.",
        },
    ),
    (("--rdzv-endpoint",), {"metavar": "HOST[:PORT]", "help": "The master, if the hosts have no --node-rank."}),
    (("--master-addr",), {"metavar": "HOST", "help": "The host with --node-rank 0, which runs the job's daemons."}),
    (("--node-rank",), {"type": click.IntRange(min=0), "help": "This host's number. A standing cluster ignores it."}),
    (("--local-addr",), {"metavar": "HOST", "help": "The address at which the other hosts reach this one."}),
    (("--rdzv-conf",), {"metavar": "NAME=VALUE,...", "help": "join_timeout=900: the seconds to wait for a host."}),
    (("--run-path",), {"is_flag": True, "hidden": True}),
    (("--use-env",), {"is_flag": True, "hidden": True}),
    (("--monitor-interval",), {"type": float, "hidden": True}),
    (("--exit-barrier-timeout",), {"type": float, "hidden": True}),
    *(
        ((f"--{name}",), {"hidden": True})
        for name in (
            *("rdzv-backend", "logs-specs", "duplicate-stdout-filters"),
            *("duplicate-stderr-filters", "start-method", "event-log-handler", "signals-to-handle"),
        )
    ),
]
_LONG_NAMES = [
    *("nnodes", "nproc-per-node", "standalone", "max-restarts", "module", "log-dir", "master-port", "numa-binding"),
    *(names[-1].removeprefix("--") for names, _ in _OPTIONS),
]
"""All options of torchrun."""


UNSAFE = re.compile(r"[^\w.-]+")
NO_ID = "none"
"""torchrun's default of ``--rdzv-id``."""
DEFAULT_PORT = 29500


class TorchrunOptions(RendezvousOptions, frozen=True):
    """The values of the torchrun options that Seamark uses. ``ignored`` lists the given options in `NOT_NEEDED`."""

    role: str = "default"
    no_python: bool = False
    virtual_local_rank: bool = False
    tee: Streams = Streams()
    redirects: Streams = Streams()
    local_ranks_filter: frozenset[int] | None = None
    log_line_prefix_template: str | None = None
    shutdown_timeout: float | None = None
    ignored: tuple[str, ...] = ()

    def shown_ranks(self, workers: int) -> ShownRanks:
        """Returns the selection of rank output to print, for ``workers`` ranks per node."""
        return ShownRanks(
            tee=self.tee,
            redirects=self.redirects,
            only=self.local_ranks_filter,
            workers=workers,
            role=self.role,
            hostname=socket.gethostname(),
            template=self.log_line_prefix_template or PREFIX,
        )


def full_name(name: str) -> str:
    """Normalizes an option name that the user typed to its full name, without the leading dashes.

    As for torchrun, it may have underscores or be abbreviated: many tutorials write ``--nnode``. click also passes the
    values of a choice through this function. They stay as they are, because none abbreviates an option of torchrun.
    """
    name = name.replace("_", "-")
    found = [option for option in _LONG_NAMES if option.startswith(name)]
    return found[0] if len(found) == 1 and len(name) >= SHORTEST_ABBREVIATION else name


def pet(option: str) -> str:
    """Returns the name of the PET_ environment variable from which torchrun reads an option's default."""
    return f"PET_{option.removeprefix('--').replace('-', '_').upper()}"


def torchrun_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the options to a command, which gets their values from ``given_options``."""
    for names, settings in reversed(_OPTIONS):
        variables = [pet(names[-1]), *settings.pop("variables", ())]
        command = click.option(*names, expose_value=False, callback=_remember, envvar=variables, **settings)(command)
    return command


def given_options() -> TorchrunOptions:
    """Returns the torchrun options of the current click invocation."""
    given: dict[str, Any] = click.get_current_context().meta.get(_GIVEN, {})
    known = {name: value for name, value in given.items() if name in TorchrunOptions.__struct_fields__}
    return TorchrunOptions(**known, ignored=tuple(name for name in given if name in NOT_NEEDED))


def notes(ignored: Collection[str], *, common_job: bool) -> list[str]:
    """Returns messages that explain why torchrun options are ignored, one per reason.

    Args:
        ignored: the options that were given.
        common_job: whether commands on several hosts share one job. If so, options that identify it are not reported.
    """
    reasons: dict[str, list[str]] = {}
    for name in ignored:
        if not (common_job and name in NAMES_THE_JOB):
            reasons.setdefault(NOT_NEEDED[name], []).append(f"--{name.replace('_', '-')}")
    return [
        f"seamark: {', '.join(names)} {'is' if len(names) == 1 else 'are'} not needed: {why}"
        for why, names in reasons.items()
    ]


def _remember(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    if value is not None and value is not False:
        assert param.name is not None
        ctx.meta.setdefault(_GIVEN, {})[param.name] = value


def _print_completion(ctx: click.Context, param: click.Parameter, value: str | None) -> None:
    if value is None or ctx.resilient_parsing:
        return
    completion = get_completion_class(value)
    assert completion is not None
    click.echo(completion(ctx.find_root().command, {}, "seamark", "_SEAMARK_COMPLETE").source())  # noqa: TID251
    ctx.exit()


def print_completion_option[F: Callable[..., Any]](command: F) -> F:
    """Adds ``--print-completion SHELL``."""
    return click.option(
        "--print-completion",
        type=click.Choice(["bash", "zsh", "fish"]),
        is_eager=True,
        expose_value=False,
        callback=_print_completion,
        help="Print a script that completes the seamark command in this shell, and exit.",
    )(command)


def common_name(given: TorchrunOptions, max_nodes: int, stem: str, master_port: int | None) -> str:
    """Returns the job name that the commands on several hosts share, or an empty string if each has its own job.

    Args:
        given: the torchrun options. The name comes from ``--rdzv-id``, or else from the rendezvous address.
        max_nodes: MAX of ``--nnodes``. A job on one node is started by one command.
        stem: the script's name.
        master_port: the value of ``--master-port``.
    """
    if max_nodes == 1:
        return ""
    if given.rdzv_id and given.rdzv_id != NO_ID:
        return _clean(given.rdzv_id)
    if given.rdzv_endpoint:
        return _clean(f"{stem}-{given.rdzv_endpoint}")
    if given.master_addr or given.node_rank is not None:
        return _clean(f"{stem}-{given.master_addr or '127.0.0.1'}-{master_port or DEFAULT_PORT}")
    return ""


def _clean(name: str) -> str:
    """Replaces the characters of ``name`` that are invalid in a job name or special to a shell."""
    return UNSAFE.sub("-", name).strip("-.") or "job"
