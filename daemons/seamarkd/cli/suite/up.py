"""``seamark up``: starts the daemons of this host under supervisord."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import click

from seamark._base.shortening import listed
from seamark._base.system_calls import why_unsupported
from seamark._protocol.authority import KeyRole
from seamark._protocol.interfaces import PEER, bracketed, each_address
from seamark._protocol.messages import CoordinatorStatus, NodeStatus
from seamark._protocol.releases import ReleaseMismatch
from seamark._protocol.setting_sources import named_file
from seamarkd.cli.checks.config_mismatch import address_mismatch, key_mismatch, listens_on
from seamarkd.cli.checks.database import database
from seamarkd.cli.checks.suite_access import ADVICE, suite_access
from seamarkd.cli.options import config_option
from seamarkd.cli.suite.file_conflicts import foreign_files
from seamarkd.cli.suite.installation import installed
from seamarkd.cli.suite.programs import (
    DOWN_TIMEOUT,
    POLL,
    conf_directory,
    failure_of,
    locked_run_directory,
    running_settings,
)
from seamarkd.cli.suite.supervisor import (
    SOCKET,
    NotRunningError,
    Program,
    Supervisor,
    SupervisorRefusedError,
    supervisor_of,
)
from seamarkd.common.one_account import user_name
from seamarkd.config.addresses import addresses_of, check_database, connectable, own_part
from seamarkd.config.loading import chosen_values, configured_keys, load
from seamarkd.config.running import START_AGAIN, kept_settings, needed_restarts, settings_at_restart, without_saved
from seamarkd.config.settings import ROLES, USUAL_ROLES, Settings, SettingsError
from seamarkd.config.shared_suite import no_permission, owner_of
from seamarkd.config.validation import check_coordinator_access
from seamarkd.config.web_address import page_at, web_endpoint
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION, UNREACHABLE
from seamarkd.remote.addresses import accepts_connections, on_this_host
from seamarkd.remote.client import ask_one
from seamarkd.remote.errors import CommandError
from seamarkd.remote.key_handshake import KEY_ADVICE, key_refusal
from seamarkd.remote.zmtp_greeting import security_mechanism
from seamarkd.runtime.echo import echo

UP_TIMEOUT = 60.0
"""Seconds for the daemons to start. Python reads its modules slowly from a cold disk or a network file system."""
AGENTS_TIMEOUT = 10.0
"""Seconds for the agents to reach the coordinator. After that, ``up`` says so and ends."""
HEAD_TIMEOUT = 10.0
"""Seconds for one of several heads to lead, or to become a standby."""
SUPERVISORD_TIMEOUT = 10.0
"""Seconds for supervisord to read its configuration and become a daemon."""
STABLE_AFTER = 1.0
"""Seconds for which a program's process id must stay the same before the program counts as started.

With ``startsecs=0``, supervisord reports RUNNING before the program has executed anything.
"""
MAX_RESTARTS = 2
"""A program that supervisord restarts more often while ``up`` waits is reported as failed."""


def _roles(context: click.Context, parameter: click.Parameter, value: str | None) -> tuple[str, ...] | None:
    if value is None:
        return None
    asked = [role.strip() for role in value.split(",")]
    if unknown := [role for role in asked if role not in ROLES]:
        raise click.BadParameter(f"there is no role {unknown[0]!r}; there are {', '.join(ROLES)}")
    return tuple(role for role in ROLES if role in asked)


@click.command()
@click.option(
    "--roles",
    callback=_roles,
    help=f"The daemons to start on this host. Default: suite.roles, else {','.join(USUAL_ROLES)}.",
)
@click.option(
    "--agents",
    type=click.IntRange(1, 64),
    help="Agents to start. More than one is for tests: each is a node of its own. Default: suite.agents.",
)
@click.option(
    "--insecure", is_flag=True, help="Accept connections from other machines without keys and without encryption."
)
@click.option("--save", is_flag=True, help="Write the given settings to a file of this host that all commands read.")
@click.option(
    "--boot/--no-boot",
    default=None,
    help="Start the daemons at each boot (systemd), or undo that. --boot includes --save.",
)
@config_option
def up(
    roles: tuple[str, ...] | None,
    agents: int | None,
    insecure: bool,
    save: bool,
    boot: bool | None,
    config: Path | None,
) -> int:
    """Starts the daemons of this host and waits until they answer.

    \b
    Examples:
      seamark up
      seamark up --roles agent       on every host except the head
      seamark up --boot              also after each reboot, with the same settings

    \b
    Exit codes:
      0    the daemons run
      1    a daemon does not start; the end of its log is printed
      78   a setting, file or directory can't be used, a key is not accepted, or the node's name is in use
    """
    given = {
        "security.insecure": insecure or None,
        "suite.roles": None if roles is None else list(roles),
        "suite.agents": agents,
        "suite.peer": os.environ.get(PEER) or None,
    }
    settings = load(config, os.environ, given)
    roles, agents = _checked_programs(settings)
    who = suite_access(settings, "you")
    # Daemons that run already are compared with the settings later, which gives a more exact message.
    if who.reach == "host" and _running(settings) is None:
        check_coordinator_access(settings)
    if who.reach == "host":
        echo(f"seamark: {who.sentence}: {ADVICE}", err=True)
    running = _running(settings) if save or boot else None
    if running and running.coordinator.address != settings.coordinator.address:
        raise CommandError(
            f"this host runs daemons for {running.coordinator.address}: end them with seamark down first"
        )
    began = time.monotonic()
    before = settings_at_restart(settings, as_saved=bool(save or boot))
    keys = configured_keys(config, os.environ, given)
    with installed(chosen_values(config, os.environ, given) if save or boot else None, boot) as service:
        if save or boot:
            # The new file may lack settings of the old one.
            settings = load(config, os.environ, given)
            roles, agents = _checked_programs(settings)
        environment = _environment(settings, roles, agents, insecure, config)
        if save or boot:
            environment = without_saved(environment)
        by_systemd = service is not None and service.start() and running is None
        started = _start(settings, roles, agents, environment, by_systemd)
    _say_what_is_not_applied(settings, keys, before)
    if "coordinator" in roles and len(each_address(settings.coordinator.address)) > 1:
        _wait_for_head(settings, roles, began)
    if "agent" in roles:
        _check_keys_are_accepted(settings, agents)
        _wait_for_agents(
            settings, agents, has_head="coordinator" in roles, check=lambda: _undo_if_refused(settings, started)
        )
    return 0


def _checked_programs(settings: Settings) -> tuple[tuple[str, ...], int]:
    """Returns the roles and the number of agents to start. Raises an error if this host can't start them."""
    roles = tuple(role for role in ROLES if role in (settings.suite.roles or USUAL_ROLES))
    agents = settings.suite.agents
    if settings.guest:
        _check_shared_suite(settings, agents)
        roles = ("agent",)
    if set(roles) - {"agent", "web"}:
        check_database(settings)
    if "agent" in roles and (why := why_unsupported()):
        raise StateError(why)
    _check_keys(settings, roles, agents)
    return roles, agents


def _say_what_is_not_applied(settings: Settings, keys: set[str], before: Settings | None) -> None:
    """Names the settings that daemons which ran already don't have. ``before`` are theirs before this command."""
    after = settings_at_restart(settings)
    if before is None or after is None:
        return
    if kept := kept_settings(settings, keys):
        echo(f"seamark: {kept}: {START_AGAIN}", err=True)
    elif restarts := needed_restarts(before, after):
        echo(f"seamark: {restarts}", err=True)


def _running(settings: Settings) -> Settings | None:
    """The settings of the running daemons. Waits for the end of daemons that are being stopped."""
    deadline = time.monotonic() + DOWN_TIMEOUT
    while True:
        try:
            with supervisor_of(settings) as supervisor:
                return running_settings(supervisor)
        except NotRunningError:
            return None
        except SupervisorRefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL)


def _start(
    settings: Settings, roles: tuple[str, ...], agents: int, environment: dict[str, str], by_systemd: bool
) -> list[Program] | None:
    """Starts the daemons that do not run, and waits until all answer. Returns them in the form that ``_undo`` takes.

    Args:
        settings, roles, agents: what to start.
        environment: the environment variables for supervisord.
        by_systemd: systemd has just started the daemons.
    """
    addresses = addresses_of(settings)
    with locked_run_directory(settings) as run:
        if len(os.fsencode(run / SOCKET)) > 99:  # supervisord first binds NAME.PID; the kernel allows 107 bytes
            raise CommandError(f"{run}: this path is too long for a socket: set paths.run", CONFIGURATION)
        with supervisor_of(settings) as supervisor:
            started: list[Program] | None = None
            try:
                pid = supervisor.pid()
            except NotRunningError:
                _check_unused(settings, roles, agents, run)
                _start_supervisord(environment)
            else:
                echo(f"{'started by systemd' if by_systemd else 'already running'}: supervisord, pid {pid}")
                _check_running_daemons(settings, supervisor, roles)
                missing = _start_missing(supervisor, roles, agents)
                started = None if by_systemd else missing
            try:
                programs = _wait_until_up(supervisor, tuple(role for role in roles if role != "web"), addresses)
            except BaseException:
                _undo(supervisor, started)
                raise
            if "web" in roles:
                programs += _wait_for_page(supervisor, settings)
            for program in programs:
                where = " ".join(addresses[program.group]) or settings.agent.host
                if program.group == "web":
                    where = page_at(settings.web.address, settings.agent.host)
                echo(f"{program.name:<12} pid {program.pid:<8} {where}")
    return started


def _wait_for_head(settings: Settings, roles: tuple[str, ...], began: float) -> None:
    """Waits until this head leads, or the leader knows it as a standby: from then on the other one may stop.

    Its last heartbeat must be later than ``began``, when its daemons were started. An earlier one is from the daemons
    that ran here before.
    """
    try:
        key = settings.key("operator")
    except SettingsError:
        return  # This host can't ask the coordinator.
    address_of = {"lighthouse": settings.lighthouse.address, "coordinator": settings.coordinator.address}
    own = {own_part(address, settings.agent.host) for role, address in address_of.items() if role in roles}
    deadline = time.monotonic() + HEAD_TIMEOUT
    while True:
        status = ask_one(settings.coordinator.address, CoordinatorStatus, key=key)
        heads = [] if isinstance(status, str) else [head for head in status.heads if head.address in own]
        since = time.monotonic() - began
        if sum(head.leads or (head.waits and head.seen < since) for head in heads) == len(own):
            echo(f"this head {'leads' if any(head.leads for head in heads) else 'is a standby'}")
            return
        if time.monotonic() > deadline:
            reasons = [check.text for check in database(settings) if check.level == "problem"]
            reason = next(iter(reasons), status if isinstance(status, str) else "see seamark status")
            echo(f"seamark: this head can't lead yet, and keeps trying: {reason}", err=True)
            return
        time.sleep(POLL)


def _check_keys_are_accepted(settings: Settings, agents: int) -> None:
    """Raises CommandError if the coordinator runs, but does not accept the key of an agent."""
    address = connectable(settings.coordinator.address)
    for instance in range(agents):
        if refusal := key_refusal(address, settings.key("node", settings.node_of(instance))):
            raise CommandError(
                f"coordinator at {address}: {refusal}: {KEY_ADVICE}. The agent runs, and joins once its key is right",
                CONFIGURATION,
            )


def _undo_if_refused(settings: Settings, started: list[Program] | None) -> None:
    """Raises CommandError if an agent has given up, as it does when another host has its node's name."""
    with contextlib.suppress(NotRunningError), supervisor_of(settings) as supervisor:
        for program in supervisor.programs():
            if program.group == "agent" and program.ended and program.exitstatus == CONFIGURATION:
                _undo(supervisor, started)
                raise failure_of(program, UP_TIMEOUT)


def _wait_for_agents(
    settings: Settings, agents: int, *, has_head: bool, check: Callable[[], None] = lambda: None
) -> None:
    """Waits until this host's agents have registered with the coordinator, so later commands can use or drain them.

    Does not wait for a remote coordinator that is unreachable, because it may be started later. ``check`` is called
    while waiting, and raises if an agent has failed permanently.
    """
    try:
        key = settings.key_for_questions()
    except SettingsError:
        return  # This host can't ask the coordinator.
    needed = {settings.node_of(instance) for instance in range(agents)}
    deadline = time.monotonic() + AGENTS_TIMEOUT
    while True:
        status = ask_one(settings.coordinator.address, CoordinatorStatus, key=key)
        if isinstance(status, ReleaseMismatch):
            raise CommandError(f"coordinator at {settings.coordinator.address}: {status}", CONFIGURATION)
        nodes = [] if isinstance(status, str) else status.nodes
        missing = needed - {node.node for node in nodes if node.node in needed and _is_here(node)}
        if not missing:
            return
        check()
        if time.monotonic() > deadline or (isinstance(status, str) and not has_head):
            reason = status if isinstance(status, str) else "see seamark status"
            echo(f"seamark: {listed(sorted(missing))} did not reach the coordinator yet: {reason}", err=True)
            return
        time.sleep(POLL)


def _is_here(node: NodeStatus) -> bool:
    """Whether a registered node is on this host, rather than on another host that uses the same node name."""
    return on_this_host(f"tcp://{bracketed(node.host)}:1")


def _check_shared_suite(settings: Settings, agents: int) -> None:
    """Raises CommandError if this user's agent can't join the shared cluster."""
    if agents > 1:
        raise CommandError(f"--agents {agents}: in a shared cluster each user has one agent", CONFIGURATION)
    address = settings.lighthouse.address
    if why := no_permission(address):
        raise CommandError(f"{address}: {why}", CONFIGURATION)
    if not accepts_connections(address):
        owner = user_name(owner_of(address))
        raise CommandError(
            f"the shared cluster at {address} does not run: {owner} starts it with seamark up", UNREACHABLE
        )


def _check_keys(settings: Settings, roles: tuple[str, ...], agents: int) -> None:
    """Raises SettingsError with all keys that the daemons need and can't use."""
    needed: list[tuple[KeyRole, str]] = []
    if "lighthouse" in roles or "coordinator" in roles:
        needed.append(("daemon", ""))
    if "agent" in roles:
        needed += [("node", settings.node_of(instance)) for instance in range(agents)]
    problems: list[str] = []
    for role, name in needed:
        try:
            settings.key(role, name)
        except SettingsError as error:
            problems += error.problems
    if problems:
        raise SettingsError(list(dict.fromkeys(problems)))


def _check_unused(settings: Settings, roles: tuple[str, ...], agents: int, run: Path) -> None:
    """Raises CommandError if another program has an address or a file that the daemons need."""
    for address in (address for role in roles for address in addresses_of(settings)[role]):
        try:
            own = own_part(address, settings.agent.host)
        except ValueError as error:
            raise CommandError(f"{error}, or start only an agent here: --roles agent", CONFIGURATION) from None
        if accepts_connections(own):
            other_head = "; if it is the new head of this cluster, start only an agent here: --roles agent"
            raise CommandError(
                f"another program already answers at {own}: stop it, or choose another address"
                + (other_head if own.startswith("tcp://") else "")
            )
    names = [*(role for role in roles if role != "agent"), *(f"agent-{number}" for number in range(agents))]
    if files := foreign_files(run, settings.log_directory, names):
        raise CommandError(
            f"{files[0]} belongs to another program, but Seamark needs a file of this name: move it away, or set other "
            "directories (paths.run, paths.log)",
            CONFIGURATION,
        )


def _check_running_daemons(settings: Settings, supervisor: Supervisor, roles: tuple[str, ...]) -> None:
    """Raises CommandError if the running daemons have other addresses than the configuration, or differ in keys."""
    addresses = addresses_of(settings)
    for program in supervisor.programs():
        if problem := address_mismatch(program.name, program.pid, addresses.get(program.group, [])):
            raise CommandError(problem, CONFIGURATION)
    for role in roles:
        for address in map(connectable, addresses[role]):
            mechanism = security_mechanism(address)
            if problem := key_mismatch(role, address, settings.keys_directory is not None, mechanism):
                raise CommandError(problem, CONFIGURATION)


def _environment(
    settings: Settings, roles: tuple[str, ...], agents: int, insecure: bool, config: Path | None
) -> dict[str, str]:
    environment = dict(os.environ) | {
        "SEAMARK_RUN": str(settings.run_directory),
        "SEAMARK_STATE": str(settings.state_directory),
        "SEAMARK_LOG": str(settings.log_directory),
        "SEAMARK_PROGRAM_LOG": str(settings.log_directory).replace("%", "%%"),
        "SEAMARK_BIN": str(Path(sys.executable).parent),
        "SEAMARK_AGENTS": str(agents),
        "SEAMARK_PROGRAMS": " ".join(f"programs/{role}.conf" for role in roles),
    }
    if named := named_file(config, os.environ):
        environment["SEAMARK_CONFIG"] = str(named.absolute())
    if settings.suite.peer:
        environment[PEER] = settings.suite.peer
    if insecure:
        environment["SEAMARK_SECURITY_INSECURE"] = "true"
    try:
        tempfile.gettempdir()
    except FileNotFoundError:  # a container without /tmp; supervisord does not start without such a directory
        environment["TMPDIR"] = str(settings.run_directory)
    return environment


def _start_supervisord(environment: dict[str, str]) -> None:
    command = [sys.executable, "-m", "supervisor.supervisord", "-c", str(conf_directory() / "supervisord.conf")]
    try:
        done = subprocess.run(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SUPERVISORD_TIMEOUT,
        )
    except subprocess.TimeoutExpired:
        raise CommandError(f"supervisord did not become a daemon within {SUPERVISORD_TIMEOUT:g} s") from None
    if done.returncode:
        raise CommandError(f"supervisord did not start: {(done.stderr or done.stdout).strip()}", CONFIGURATION)


def _start_missing(supervisor: Supervisor, roles: tuple[str, ...], agents: int) -> list[Program]:
    """Starts the programs of these roles that have ended, and returns them."""
    programs = supervisor.programs()
    for role in roles:
        needed = agents if role == "agent" else 1
        running = sum(program.group == role for program in programs)
        if running < needed and role == "web":
            raise CommandError(
                "the running cluster was started without the web page: serve it separately with seamark-web, or run "
                "seamark down --keep-jobs, then seamark up with the role web; the jobs continue"
            )
        if running < needed:
            raise CommandError(
                f"the running cluster has {running} {role}(s), not {needed}: run seamark leave first; "
                "the workers keep running"
            )
    ended = [program for program in programs if program.group in roles and program.ended]
    for program in ended:
        supervisor.start(program)
    return ended


def _wait_for_page(supervisor: Supervisor, settings: Settings) -> list[Program]:
    """Waits for the web server to listen. A failure is only printed, because the cluster works without it."""
    _, port = web_endpoint(settings.web.address)
    deadline = time.monotonic() + UP_TIMEOUT
    pids: set[int] = set()
    while True:
        (program,) = (program for program in supervisor.programs() if program.group == "web")
        pids.add(program.pid)
        if listens_on(program.pid, port):
            return [program]
        if program.ended or len(pids) > MAX_RESTARTS or time.monotonic() > deadline:
            text = f"seamark: the cluster runs without its web page: {failure_of(program, UP_TIMEOUT)}"
            echo(*text.split("\n"), err=True)
            return []
        time.sleep(POLL)


def _undo(supervisor: Supervisor, started: list[Program] | None) -> None:
    """Stops the programs that a failed ``up`` started; None stops supervisord itself."""
    with contextlib.suppress(NotRunningError):
        if started is None:
            supervisor.shut_down_and_wait(DOWN_TIMEOUT)
            return
        for program in started:
            with contextlib.suppress(SupervisorRefusedError):  # the program does not run
                supervisor.stop(program)


def _wait_until_up(supervisor: Supervisor, roles: tuple[str, ...], addresses: dict[str, list[str]]) -> list[Program]:
    """Waits until each program is stable and answers; returns the programs.

    Raises:
        CommandError: a program has ended, crashes repeatedly, or does not answer in time.
    """
    deadline = time.monotonic() + UP_TIMEOUT
    first_seen: dict[str, dict[int, float]] = {}
    """For each program, the time at which each of its process ids was first seen."""
    answered: set[int] = set()
    while True:
        now = time.monotonic()
        try:
            programs = [program for program in supervisor.programs() if program.group in roles]
        except NotRunningError:
            raise CommandError("supervisord ended while it started the daemons") from None
        waiting: list[Program] = []
        for program in programs:
            pids = first_seen.setdefault(program.full_name, {})
            if program.ended or len(pids) > MAX_RESTARTS:
                raise failure_of(program, UP_TIMEOUT)
            stable = program.state == "RUNNING" and now - pids.setdefault(program.pid, now) >= STABLE_AFTER
            # One of several heads may be a standby, or wait for the database: ``_wait_for_head`` says so.
            needed = [address for address in addresses[program.group] if len(each_address(address)) == 1]
            if stable and program.pid not in answered and all(map(accepts_connections, needed)):
                answered.add(program.pid)
            if program.pid not in answered:
                waiting.append(program)
        if not waiting and (programs or not roles):
            return programs
        if now > deadline:
            raise failure_of(waiting[0], UP_TIMEOUT) if waiting else CommandError("supervisord has no programs")
        time.sleep(POLL)
