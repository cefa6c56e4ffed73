"""``seamark keys``: creates, lists and revokes the keys of a cluster (``seamark._protocol.keys``)."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table
from rich.text import Text

from seamark._base.shell import shell_word
from seamark._protocol.authority import KEY_ROLES, KeyRole
from seamark._protocol.keys import KEY, NAME, REVOKED, AllowList, Key, KeysError, check_directory, read, revoke, write
from seamark._protocol.sockets import new_pair
from seamarkd.cli.options import UserPath, config_option
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.errors import StateError
from seamarkd.runtime.echo import echo

DEFAULT_DIRECTORY = "keys"
"""Name of the default key directory, inside the state directory."""
ROLES: tuple[KeyRole, ...] = tuple(role for role in KEY_ROLES if role != "daemon")
"""The roles of keys that ``add`` creates."""
READABLE = """\
Jobs on the head can read its keys, because their ranks run as the same user as the daemons. To prevent that, run the
head's daemons as another user, or run no ranks on the head: agents=0 in HOSTFILE, or seamark up --roles
lighthouse,coordinator"""
EXIT_CODES = """
\b
Exit codes:
  0    done, or there was nothing to do   64   the command line is wrong
                                          78   a file or directory can't be used
"""


def options[F: Callable[..., Any]](function: F) -> F:
    """Adds the options of all sub-commands, and turns errors with files into messages."""

    @wraps(function)
    def reported(*arguments: Any, keys: Path | None, config: Path | None, **more: Any) -> Any:
        settings = load(config, os.environ, {})
        directory = (keys or settings.keys_directory or settings.state_directory / DEFAULT_DIRECTORY).absolute()
        try:
            return function(settings, directory, *arguments, **more)
        except KeysError as error:
            raise StateError(str(error)) from None
        except OSError as error:
            raise StateError(f"{directory}: {error.strerror}") from None

    for option in (
        config_option,
        click.option(
            "--keys",
            type=UserPath(path_type=Path),
            help="The directory of the keys. Default: security.keys, else 'keys' in the state directory.",
        ),
    ):
        reported = option(reported)
    return reported  # type: ignore[return-value]


@click.group("keys", epilog=EXIT_CODES)
def keys() -> None:
    """Creates, lists and revokes the keys of a cluster on several hosts.

    With keys, the daemons encrypt every TCP connection and check who may send a message: an agent only reports about
    its own node, and only operators control jobs.

    \b
    The easy way, over ssh:
      scripts/cluster-up.sh --keys DIR HOSTFILE

    \b
    By hand, for two hosts head and gpu-07 with the same user:
      head$   seamark keys init                     keys for the daemons, for you and for node head
      head$   seamark keys add gpu-07               a key for node gpu-07
      head$   seamark keys list                     prints the directory of the keys: DIR
      gpu-07$ install -d -m 700 DIR
      head$   scp -p DIR/gpu-07.key DIR/client.key gpu-07:DIR/
      both:   in seamark.toml, set [security] keys = "DIR", the addresses of the head, such as
              [lighthouse] address = "tcp://head:29710", and [agent] host to the host's own name
      head$   seamark up
      gpu-07$ seamark up --roles agent

    \b
    Another user, and a host that leaves the cluster:
      head$   seamark keys add alice --role operator      give alice.key to Alice
      head$   seamark keys revoke gpu-07                  works within a second, without a restart

    Ranks run as the same user as their agent. So a job on the head can read all keys there, also yours and the
    daemons'. To prevent that, run lighthouse and coordinator as another user, who owns this directory, or run no ranks
    on the head: seamark up --roles lighthouse,coordinator.
    """


@keys.command()
@options
def init(settings: Settings, directory: Path) -> int:
    """Creates the first keys of a cluster. Run it once, on the head.

    It creates the keys daemon (for lighthouse and coordinator), operator (for you), client (for managers and listeners
    in training scripts), and one for the node of this host. It never overwrites a key.

    \b
    Example:
      seamark keys init
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_directory(directory)
    if not (directory / f"daemon{KEY}").exists():
        public, secret = new_pair()
        _report(directory, write(directory, Key("daemon", "daemon", public, secret, public)), "daemon", "daemon")
    else:
        _report(directory, False, "daemon", "daemon")
    for role, name in (("operator", "operator"), ("client", "client"), ("node", settings.node)):
        _make(directory, role, name)  # type: ignore[arg-type]
    if settings.keys_directory != directory:
        # A string of JSON is also one of TOML.
        setting = f"[security] keys = {json.dumps(str(directory), ensure_ascii=False)}"
        echo(f"next, set {setting} in seamark.toml, or SEAMARK_SECURITY_KEYS={shell_word(directory)}")
    echo(*READABLE.splitlines())
    return 0


@keys.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option("--role", type=click.Choice(ROLES), default="node", show_default=True, help="What the key is for.")
@options
def add(settings: Settings, directory: Path, names: tuple[str, ...], role: KeyRole) -> int:
    """Creates a key for each NAME and allows it.

    For a node, NAME is the node's name: by default the host's name, with -1 at the end for the host's second agent. The
    printed file is secret: copy it only to its owner's directory of keys, with mode 0600. Running daemons accept the
    key within a second.

    \b
    Examples:
      seamark keys add gpu-07
      seamark keys add alice --role operator
    """
    check_directory(directory)
    for name in names:
        _make(directory, role, name)
    if role == "operator":
        echo(*READABLE.splitlines())
    return 0


@keys.command("list")
@options
def list_keys(settings: Settings, directory: Path) -> int:
    """Lists the allowed and the revoked keys.

    \b
    Example:
      seamark keys list
    """
    check_directory(directory)
    allowed = AllowList(directory)
    table = Table(box=None, padding=(0, 2, 0, 0))
    for column in ("name", "role", "state", "public key"):
        table.add_column(column, overflow="fold")
    for path in sorted([*directory.glob(f"*{KEY}"), *directory.glob(f"*{REVOKED}")]):
        try:
            key = read(path)
        except KeysError as error:
            table.add_row(path.name, "", Text(str(error)), "", style="red")
            continue
        is_allowed = allowed.find(key.public) is not None
        public = Text(key.public)  # a str would be read as markup, and a key can have brackets
        state = "allowed" if is_allowed else "revoked"
        table.add_row(key.name, key.role, state, public, style=None if is_allowed else "dim")
    console = Console(soft_wrap=True)
    console.print(Text(f"keys in {directory}"))
    console.print(table)
    return 0


@keys.command("revoke")
@click.argument("name")
@options
def revoke_key(settings: Settings, directory: Path, name: str) -> int:
    """Revokes a key, so that the daemons refuse it.

    The daemons of this host refuse it within a second, also on open connections, and need no restart. For a lighthouse
    or coordinator on another host, copy the printed .revoked file to its directory of keys. The name can be added
    again, with a new key.

    \b
    Example:
      seamark keys revoke gpu-07
    """
    check_directory(directory)
    names = sorted(path.stem for path in directory.glob(f"*{KEY}"))
    if name not in names:
        raise click.UsageError(f"there is no key {name} in {directory}; the keys are: {', '.join(names) or 'none'}")
    if name == "daemon":
        raise click.UsageError(
            "every host knows the daemons by this key. To change it, stop the cluster, create a new directory with "
            "seamark keys init, and give every host its new key"
        )
    echo(f"{name} is revoked: {revoke(directory, name)}")
    return 0


def _make(directory: Path, role: KeyRole, name: str) -> None:
    if not re.fullmatch(NAME, name):
        raise click.UsageError(
            f"{name!r} can't be the name of a key: use at most 100 letters, digits, dots, dashes and underscores. For "
            "a node with another name, set agent.node"
        )
    if (directory / f"{name}{KEY}").exists():
        existing = read(directory / f"{name}{KEY}")
        if existing.role != role:
            raise click.UsageError(f"there is a key {name} with role {existing.role}: use another name for this {role}")
        _report(directory, False, role, name)
        return
    if not (directory / f"daemon{KEY}").exists():
        raise KeysError(f"{directory} has no keys of a cluster (daemon{KEY} is missing): run seamark keys init first")
    public, secret = new_pair()
    daemon = read(directory / f"daemon{KEY}").public
    _report(directory, write(directory, Key(name, role, public, secret, daemon)), role, name)


def _report(directory: Path, created: bool, role: str, name: str) -> None:
    echo(f"{'made' if created else 'kept'}  {role:<9} {directory / f'{name}{KEY}'}")
