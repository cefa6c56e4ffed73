"""``seamark run``: builds a job from the command line. ``follower.py`` submits and monitors it."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from seamark._base import open_files
from seamark._base.environment import (
    AUTO_RESUME,
    CHECKPOINT_DIR,
    COMMAND,
    DRILL,
    LEAVE_SLOW_HOSTS,
    REQUIRE_RESUME,
    RESTARTS_ASKED,
    SEPARATE_STDERR,
    VERIFY_SEED,
    WHOLE_LOGS,
    DrillStage,
)
from seamark._base.job_settings import ACCEPT_DIFFERENCE, JOB_SECRET, SECRET
from seamark._base.shell import seamark_command, shell_word
from seamark._protocol.messages import STOPPED_RUN, CpuBinding, GpuBinding, JobSpec, JobStatus, Policy, Resume
from seamarkd.agent.host.log_spool import LogSpools, spooling
from seamarkd.cli.help_pages import TwoHelpPages
from seamarkd.cli.options import config_option
from seamarkd.cli.rank_logs import RankLogs
from seamarkd.cli.run import help_texts
from seamarkd.cli.run.changes import change_variables, from_scratch_variables
from seamarkd.cli.run.earlier_states import EarlierStates
from seamarkd.cli.run.follower import Follower
from seamarkd.cli.run.job_recorder import JobRecorder
from seamarkd.cli.run.job_signals import ENDING_SIGNALS, stopping_signals
from seamarkd.cli.run.kept_files import compile_cache_variables, finished_run, keep_variables, output_variables
from seamarkd.cli.run.launchers import PROGRAM, is_program, named_after, refuse_options_for_ranks
from seamarkd.cli.run.nonblocking_output import make_stderr_nonblocking
from seamarkd.cli.run.options import run_options
from seamarkd.cli.run.rank_output import RankOutput, streams_are_joined
from seamarkd.cli.run.runtime_file import read_runtime
from seamarkd.cli.run.torchrun_options import (
    common_name,
    full_name,
    given_options,
    notes,
    print_completion_option,
    torchrun_options,
)
from seamarkd.cli.run.workers import MAX_WORKERS, Counted, count_workers, worker_environment
from seamarkd.common.one_account import serves_one_account, user_name
from seamarkd.config.addresses import connectable
from seamarkd.config.default_suite import has_no_suite, never_had_suite, other_owner_of_head
from seamarkd.config.directories import MAX_JOB_NAME, even_if_full, job_directory, standalone_directory
from seamarkd.config.loading import host_watch_settings, load
from seamarkd.config.rendezvous import RendezvousOptions, find_rendezvous, nodes_of_srun, port_of_ranks
from seamarkd.config.settings import Settings
from seamarkd.config.shared_secret import find_secret
from seamarkd.exit_codes import CONFIGURATION
from seamarkd.remote.client import DaemonClient, first_request
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo

if TYPE_CHECKING:
    from seamarkd.cli.run.job_cluster import JobCluster

ONE_STREAM = "seamark: with {}, what the ranks write to stderr counts as their stdout"
NO_CHECKPOINT_DIR = (
    "seamark: without --checkpoint-dir, checkpoints go to the master's working or output directory. Unless all hosts "
    "share it and it outlives them, a replaced master starts from step 0: name a bucket or a shared directory"
)
ONLY_THIS_HOST = "seamark: this command prints the ranks whose logs are on this host; {} prints all"


@click.command(
    cls=TwoHelpPages,
    summary=help_texts.SUMMARY,
    help=help_texts.DESCRIPTION,
    groups=help_texts.GROUPS,
    context_settings={"allow_interspersed_args": False, "token_normalize_func": full_name},
)
@run_options
@config_option
@torchrun_options
@print_completion_option
@click.argument("script", required=False)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(
    standalone: bool,
    nnodes: tuple[int, int],
    nproc_per_node: int | Counted,
    policy: Policy,
    worker_group: str,
    max_restarts: int,
    auto_resume: bool,
    require_resume: bool,
    accept_difference: bool,
    drill: bool,
    from_scratch: bool,
    leave_slow_hosts: float | None,
    name: str | None,
    resume: bool | None,
    copies: Path | None,
    checkpoint_dir: str | None,
    copy_outputs: bool | None,
    included_outputs: tuple[str, ...],
    excluded_outputs: tuple[str, ...],
    keep_compile_cache: bool | None,
    keep_finished: bool | None,
    skip_if_finished: bool,
    resume_from: str | None,
    resume_step: int | None,
    skip_steps: tuple[str, ...],
    log_dir: Path | None,
    env: tuple[str, ...],
    master_port: int | None,
    join_timeout: float,
    preload: str,
    cpu_binding: CpuBinding,
    gpu_binding: GpuBinding,
    independent: bool,
    runtime_config: Path | None,
    python: str,
    module: bool,
    detach: bool,
    priority: int,
    attach: str | None,
    quiet: bool,
    verbose: bool,
    config: Path | None,
    script: str | None,
    arguments: tuple[str, ...],
) -> int:
    """Builds a job from the options, and follows it to its end. Returns the exit code."""
    open_files.raise_limit()
    given = given_options()
    if attach is not None:
        if script is not None or standalone or detach:
            raise click.UsageError("--attach JOB watches a job of the cluster: remove SCRIPT, --standalone, --detach")
        suite = load(config, os.environ, {})
        make_stderr_nonblocking()
        connect = _connector(suite)
        # The size of the job's nodes is not known here, so the options name ranks instead of local ranks.
        output = None if quiet else RankOutput(RankLogs(attach, None, connect), given.shown_ranks(MAX_WORKERS))
        with connect() as coordinator:
            return Follower(coordinator, attach, output, verbose=verbose, stops_at=()).attach()
    if independent and policy != "replace":
        raise click.UsageError("--independent works only with --restart-policy replace")
    if independent and drill:
        raise click.UsageError("--drill restarts all ranks, and --independent never does: remove one of them")
    if script is None:
        raise click.UsageError("which SCRIPT? seamark run --help has examples")
    if standalone and _source("standalone") is ParameterSource.COMMANDLINE:
        # PET_ variables of an outer launcher describe a job on several hosts, so an explicit --standalone ignores them.
        nnodes = (1, 1) if _source("nnodes") is ParameterSource.ENVIRONMENT else nnodes
        master_port = None if _source("master_port") is ParameterSource.ENVIRONMENT else master_port
    if standalone and nnodes[0] > 1:
        raise click.UsageError(f"--standalone has one node, but --nnodes asks for at least {nnodes[0]}")
    if given.no_python and module:
        raise click.UsageError("--no-python and --module contradict each other: remove one of them")
    is_command = not module and not given.no_python and is_program(script)
    if is_command:
        refuse_options_for_ranks(script)
        nproc_per_node = 1
    elif not module and not Path(script).is_file() and not (given.no_python and shutil.which(script)):
        raise click.UsageError(
            f"{script}: no such script or command (current directory: {Path.cwd()}); use -m for a module"
        )
    named = named_after([script, *arguments]) if is_command else script
    stem = script.rpartition(".")[2] if module else Path(named).stem.lstrip(".")
    # Symbolic links are not resolved, because Python also gives a script its path as it was written.
    argv = [script if module else str(Path(script).absolute()), *arguments]
    if given.no_python or is_command:
        argv, module = [PROGRAM, script, *arguments], True
        preload = "none" if _source("preload") is ParameterSource.DEFAULT else preload
    settings = None if standalone else load(config, os.environ, {})
    has_no_cluster = settings is None or has_no_suite(settings.coordinator.address, _run_directory(settings))
    cluster = None
    if has_no_cluster and settings is not None:
        if _source("nnodes") is ParameterSource.DEFAULT:
            nnodes = (nodes_of_srun(os.environ),) * 2
        if nnodes[1] > 1 and (cluster := _job_cluster(given, master_port, nnodes[1], settings)):
            name = name or (common_name(given, nnodes[1], stem, master_port) if given.rdzv_id else None)
            standalone, settings = True, None
    if settings is not None and has_no_cluster:
        _refuse_on_head_of_others()
    if detach and has_no_cluster:
        cure = "remove --standalone" if _source("standalone") is not ParameterSource.DEFAULT else "run seamark up"
        raise click.UsageError(f"--detach needs a standing cluster, which runs the job without this command: {cure}")
    if settings is not None and nnodes == (1, 1) and _never_had_suite(settings):
        # So that a command line of torchrun works without any setup.
        echo("you have no cluster here (seamark up): this job runs alone, as with --standalone", err=True)
        standalone, settings = True, None
    # Without a name, the same command continues its last run.
    continues = resume if resume is not None else independent
    common = "" if standalone else common_name(given, nnodes[1], stem, master_port)
    last_run = _unfinished_run(stem, argv) if standalone and not (name or copies) else ""
    job = name or common or default_name(stem, last_run, continues=continues, has_copies=bool(copies))
    if "/" in job or job.startswith("."):
        raise click.UsageError(f"--name {job}: a name can't contain a slash or begin with a dot")
    if len(os.fsencode(job)) > MAX_JOB_NAME:
        raise click.UsageError(f"--name {job[:40]}...: a name can have at most {MAX_JOB_NAME} bytes")
    with first_request(nnodes[1]):
        workers = count_workers(nproc_per_node, nnodes[0], config, python, standalone=standalone)
    runtime, patterns = read_runtime(runtime_config) if runtime_config else ("", [])
    home = job_directory(job) if settings is None else settings.state_directory / "jobs" / job
    make_stderr_nonblocking()
    shown = given.shown_ranks(workers)
    separate = not quiet and (shown.streams_differ or not streams_are_joined())
    variables = worker_environment(os.environ, env, role=given.role, virtual_local_rank=given.virtual_local_rank)
    variables.setdefault(JOB_SECRET.name, secrets.token_hex(32))
    if is_command:
        variables[COMMAND] = "1"
    # Without --auto-resume, a directory of checkpoints says that the script resumes by itself.
    has_own_saves = checkpoint_dir and not (auto_resume or require_resume)
    if has_own_saves or any(_source(option) is not ParameterSource.DEFAULT for option in ("max_restarts", "policy")):
        variables[RESTARTS_ASKED] = "1"
    if require_resume:
        variables[REQUIRE_RESUME] = "1"
    if drill:
        variables[DRILL] = DrillStage.ASKED.value
    if accept_difference:
        variables[ACCEPT_DIFFERENCE.name] = "1"
    if auto_resume or require_resume:
        variables[AUTO_RESUME] = os.environ.get(VERIFY_SEED) or secrets.token_hex(8)
    elif from_scratch:
        raise click.UsageError("--from-scratch concerns the state of --auto-resume: add that option, or leave this out")
    if from_scratch:
        variables |= from_scratch_variables(os.environ, has_terminal=os.isatty(0))
    variables |= change_variables(variables, resume_from, resume_step, skip_steps, from_scratch=from_scratch)
    own_files = [home.parent, *filter(None, [log_dir])]
    variables |= output_variables(
        variables, checkpoint_dir, copy_outputs, included_outputs, excluded_outputs, own_files
    )
    variables |= compile_cache_variables(variables, checkpoint_dir, keep_compile_cache)
    variables |= keep_variables(variables, keep_finished)
    if skip_if_finished and (place := finished_run(argv, variables, checkpoint_dir)):
        echo(f"seamark: this command has finished its run, which is in {place}: nothing is started", err=True)
        return 0
    if leave_slow_hosts:
        variables[LEAVE_SLOW_HOSTS] = str(leave_slow_hosts)
    if separate:
        variables[SEPARATE_STDERR] = "1"
    if log_dir and shown.is_redirected:
        variables[WHOLE_LOGS] = "1"
    if not quiet and sys.stdout is not None and sys.stdout.isatty():
        # As under torchrun, show output even if the script has neither ended the line nor flushed it.
        variables.setdefault("PYTHONUNBUFFERED", "1")
    spec = JobSpec(
        name=job,
        argv=argv,
        module=module,
        python=python,
        cwd=str(Path.cwd()),
        env=variables,
        min_nodes=nnodes[0],
        max_nodes=nnodes[1],
        nproc_per_node=workers,
        policy=policy,
        max_restarts=max_restarts,
        checkpoint_dir=checkpoint_dir or "",
        log_dir=str(log_dir.resolve() if log_dir else home / "logs"),
        master_port=port_of_ranks(given, master_port, nnodes[1]),
        join_timeout=join_timeout,
        preload=_modules(preload),
        worker_group=worker_group,  # type: ignore[arg-type]
        cpu_binding=cpu_binding,
        gpu_binding="single" if given.virtual_local_rank else gpu_binding,
        runtime=runtime,
        failure_patterns=patterns,
        independent=independent,
        priority=priority,
        umask=-1 if settings is None else _umask(),
    )
    resume_mode: Resume = "" if resume is None else "always" if resume else "never"
    name_option = "" if name or common or copies or standalone else f"--name {shell_word(job)}"
    resume_option = "" if resume_mode == "always" or (independent and not resume_mode) else "--resume"
    continue_options = " ".join(option for option in (name_option, resume_option) if option)
    ignored = [option for option in given.ignored if not (cluster and option in RendezvousOptions.__struct_fields__)]
    for note in notes(ignored, common_job=bool(common)):
        echo(note, err=True)
    if last_run and resume is None and not continues:
        echo(f"{last_run}, the last run of this command, left shards: --resume continues with them", err=True)
    if separate and (given.no_python or is_command):
        echo(ONE_STREAM.format("a command" if is_command else "--no-python"), err=True)
    if common and not (quiet or detach):
        echo(ONLY_THIS_HOST.format(seamark_command("logs -f", job)), err=True)

    def output_of(own: JobSpec, spools: LogSpools | None) -> RankOutput | None:
        if quiet:
            return None
        if spools is not None:
            spools.is_printed = shown.includes
        # If each host has a command, as under torchrun, each prints the ranks of its host.
        connect = None if settings is None or common else _connector(settings)
        return RankOutput(RankLogs(own.name, Path(own.log_dir), connect, spools), shown)

    earlier_states = EarlierStates(spec, is_launcher=settings is None, verbose=verbose)

    def follow(
        coordinator: DaemonClient, connect: Callable[[], DaemonClient], host: str = "", spools: LogSpools | None = None
    ) -> int:
        follower = Follower(
            coordinator,
            job,
            None if detach else output_of(spec, spools),
            grace=given.shutdown_timeout,
            verbose=verbose,
            is_launcher=settings is None,
            stops_at=ENDING_SIGNALS if settings is None else stopping_signals(os.environ),
        )
        books = str(copies.resolve()) if copies else ""
        if detach:
            follower.on_status = lambda _: earlier_states.pass_on(coordinator)
            return follower.detach(spec, resume_mode, books, host)
        with JobRecorder(spec, connect, follower):
            record = follower.on_status

            def on_status(status: JobStatus) -> None:
                earlier_states.pass_on(coordinator)
                if earlier_states.has_named_run:
                    follower.leave_out_notes(status, STOPPED_RUN)
                record(status)

            follower.on_status = on_status
            return follower.run(spec, resume_mode, books, continue_options, host)

    if settings is not None:
        earlier_states.start(waits=detach)
        with _connector(settings)() as coordinator:
            return follow(
                coordinator, _connector(settings), f"{socket.gethostname()}/{given.node_rank or 0}" if common else ""
            )
    # Imported only here: it imports all daemons, which takes time.
    from seamarkd.standalone import JobHost, Standalone

    # The job runs in this process, so closing the terminal must not end it. Nor may the terminal stop it for writing
    # from the background (stty tostop): the daemons would stop, too.
    for signum in (signal.SIGHUP, signal.SIGTTOU):
        signal.signal(signum, signal.SIG_IGN)
    agent = host_watch_settings(config, os.environ, lambda problem: echo(f"ignored: {problem}", err=True))
    host = None
    if cluster is not None:
        if not isinstance(found := cluster.meet(), JobHost):
            return cluster.join(found, spec, agent, log_dir, output_of, given.shutdown_timeout, verbose=verbose)
        host = found
        has_directory = checkpoint_dir or variables.get(CHECKPOINT_DIR)
        if AUTO_RESUME in variables and not has_directory and not host.rendezvous.under_srun:
            echo(NO_CHECKPOINT_DIR, err=True)
    earlier_states.start()
    with (
        spooling() as spools,
        Standalone(home, spec, agent, host, spools) as embedded,
        DaemonClient(embedded.coordinator) as coordinator,
    ):
        follow_here = partial(follow, coordinator, partial(DaemonClient, embedded.coordinator), spools=spools)
        if not (source := agent.preemption_notice):
            return follow_here()
        # Imported only here: it imports an HTTP client.
        from seamarkd.cli.run.preemption import until_notice

        return until_notice(follow_here, source, embedded.coordinator, job, given.shutdown_timeout)


def default_name(stem: str, last_run: str, *, continues: bool, has_copies: bool) -> str:
    """Returns a job's default name. With ``--books`` it has no random suffix, as database copies are found by name."""
    if has_copies:
        return stem
    return last_run if last_run and continues else f"{stem}-{secrets.token_hex(2)}"


def _unfinished_run(stem: str, argv: list[str]) -> str:
    # Imported only here: a job of the cluster does not need the code that reads databases.
    from seamarkd.cli.run.unfinished_run import unfinished_run

    return unfinished_run(standalone_directory(), stem, argv, str(Path.cwd()))


def _job_cluster(given: RendezvousOptions, port: int | None, max_nodes: int, settings: Settings) -> JobCluster | None:
    if (rendezvous := find_rendezvous(given, port, max_nodes, os.environ)) is None:
        return None
    secret = find_secret(os.environ, insecure=settings.security.insecure, shared_home=rendezvous.under_srun)
    # Scripts and experiment trackers often record their environment.
    os.environ.pop(SECRET.name, None)
    # Imported only here: it imports all daemons, which takes time.
    from seamarkd.cli.run.job_cluster import JobCluster

    return JobCluster(rendezvous, secret)


def _refuse_on_head_of_others() -> None:
    """Raises CommandError if a job without a cluster would take the slots of another account's queue."""
    owner = other_owner_of_head()
    if owner is not None:
        raise CommandError(serves_one_account(user_name(owner), user_name(os.geteuid())), CONFIGURATION)


def _never_had_suite(settings: Settings) -> bool:
    state = even_if_full(lambda: settings.state_directory)
    return never_had_suite(settings.coordinator.address, _run_directory(settings), state)


def _run_directory(settings: Settings) -> Path:
    return even_if_full(lambda: settings.run_directory)


def _umask() -> int:
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


def _source(option: str) -> ParameterSource | None:
    return click.get_current_context().get_parameter_source(option)


def _connector(settings: Settings) -> Callable[[], DaemonClient]:
    return partial(DaemonClient, connectable(settings.coordinator.address), settings.key("operator"))


def _modules(names: str) -> list[str]:
    modules = [] if names == "none" else names.split(",")
    for name in modules:
        if not all(part.isidentifier() for part in name.split(".")):
            raise click.UsageError(f"--preload {names}: {name!r} is not a module name; write MODULE,MODULE or none")
    return modules
