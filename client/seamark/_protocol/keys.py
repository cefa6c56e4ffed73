"""Key files: this process's own key, and the list of allowed keys.

A directory of mode 0700 has a file of mode 0600 for each key: ``NAME.key`` (TOML) with both halves of the pair, the
role, and the public half of the daemons' key, by which a client recognises the daemons. The directory of the daemons is
also their allow-list, and is read again when it has changed. A revoked key is ``NAME.TIME.revoked``, and is refused
even if the directory has the same pair under another name.
"""

from __future__ import annotations

import logging
import os
import secrets
import stat
import time
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from seamark._base import files
from seamark._base.environment import SECURITY_KEYS
from seamark._base.shell import shell_word
from seamark._protocol.authority import KeyRole, Receiver, Refusal, refusal
from seamark._protocol.messages import Message

log = logging.getLogger(__name__)

KEY, REVOKED = ".key", ".revoked"
NAME = r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}"
Z85 = r"[0-9a-zA-Z.\-:+=^!/*?&<>()\[\]{}@%$#]{40}"
"""32 bytes in the alphabet of ZeroMQ's RFC 32."""
MODES = {True: (0o700, "chmod 700"), False: (0o600, "chmod 600")}

Half = Annotated[str, msgspec.Meta(pattern=f"^{Z85}$")]


class KeysError(ValueError):
    """A key file or directory can't be used. The text names it and says what to do."""


class Key(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A pair of keys with its name and role.

    ``daemon`` is the public half of the daemons' key. The key of a node has the node's name.
    """

    name: Annotated[str, msgspec.Meta(pattern=f"^{NAME}$")]
    role: KeyRole
    public: Half
    secret: Half
    daemon: Half

    def __repr__(self) -> str:
        """Returns a representation without the secret key, so that it is safe to log."""
        return f"Key({self.name!r}, {self.role!r}, {self.public!r})"


def read(path: Path) -> Key:
    """The key in this file.

    Raises:
        KeysError: the file can't be read, other users can read it, or it is not a key.
    """
    try:
        _check_private(path)
        return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8")), Key)
    except OSError as error:
        raise KeysError(f"{path}: can't be read: {error.strerror}") from None
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        if isinstance(error, KeysError):
            raise
        raise KeysError(f"{path}: is not a valid key file ({error}): make one with seamark keys add") from None


def write(directory: Path, key: Key) -> bool:
    """Writes a key file atomically. Returns False, and changes nothing, if the name exists.

    Raises:
        OSError: the directory can't be written.
    """
    lines = [f'{name} = "{value}"\n' for name, value in msgspec.structs.asdict(key).items()]
    warning = "# A key of a Seamark cluster. Keep it secret: everybody who has it can act in its name.\n"
    content = "".join([warning, *lines]).encode()
    try:
        files.write(directory / f"{key.name}{KEY}", content, mode=files.PRIVATE, sync="content", replace=False)
    except FileExistsError:
        return False
    return True


def revoke(directory: Path, name: str) -> Path:
    """Revokes a key atomically; returns the file that marks it as revoked.

    Raises:
        OSError: there is no key of this name, or the directory can't be written.
    """
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    # A name of its own: replacing the file of an earlier key would allow that key again.
    revoked = directory / f"{name}.{stamp}-{secrets.token_hex(4)}{REVOKED}"
    os.rename(directory / f"{name}{KEY}", revoked)
    return revoked


def check_directory(directory: Path) -> None:
    """Checks that no other user can read this directory.

    Raises:
        KeysError: it does not exist, belongs to another user, or others can read it.
    """
    try:
        owner = directory.stat().st_uid
        _check_private(directory)
    except OSError as error:
        raise KeysError(f"{directory}: can't be read: {error.strerror}: make it with seamark keys init") from None
    if owner not in (os.geteuid(), 0):
        raise KeysError(
            f"{directory}: belongs to user {owner}, who could authorize any key: use a directory of your own"
        )


def own(directory: Path, role: KeyRole, name: str = "") -> Key:
    """The key of this process.

    Args:
        directory: the directory with the key.
        role: the role that the key must have.
        name: the name of the key; by default that of the role, or the only key with this role.

    Raises:
        KeysError: there is no such key, or more than one, it was revoked, or the directory can't be used.
    """
    check_directory(directory)
    if name:
        found = {name: directory / f"{name}{KEY}"} if (directory / f"{name}{KEY}").exists() else {}
    else:
        found = {path.stem: path for path in sorted(directory.glob(f"*{KEY}")) if _role(path) == role}
    chosen = found.get(name or role) or (next(iter(found.values())) if len(found) == 1 else None)
    wanted = f"key {name or 'of role ' + role}"
    if chosen is None and found:
        raise KeysError(f"{directory}: which {wanted}? There are {', '.join(found)}: leave only your own here")
    if chosen is None:
        how = f"on the head, seamark keys {_made_by(role, name)}; then copy its file here"
        raise KeysError(f"{directory}: there is no {wanted}: {how}")
    key = read(chosen)
    if key.role != role:
        raise KeysError(f"{chosen}: this key has the role {key.role}, not {role}: give that one another name")
    if AllowList(directory).find(key.public) is None:
        raise KeysError(f"{chosen}: this key was revoked: on the head, seamark keys {_made_by(role, name)}")
    return key


def keys_directory(environ: Mapping[str, str] = os.environ) -> str:
    """The directory that ``$SEAMARK_SECURITY_KEYS`` names; empty if no keys are used."""
    return os.path.expanduser(environ.get(SECURITY_KEYS, ""))


def client_key(environ: Mapping[str, str] = os.environ) -> Key | None:
    """The key of a manager, listener or monitor; None if no keys are used.

    Raises:
        KeysError: the directory ``$SEAMARK_SECURITY_KEYS`` does not have the key.
    """
    directory = keys_directory(environ)
    return own(Path(directory), "client") if directory else None


class AllowList:
    """The allowed keys in a directory.

    Args:
        directory: read at once, and whenever ``refresh`` finds a change.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._seen: frozenset[tuple[str, int]] | None = None
        self._keys: dict[str, Key] = {}
        self._by_file: dict[str, Key] = {}
        self._revoked: dict[str, str] = {}
        self.refresh()

    def refresh(self) -> list[str]:
        """Reads the directory again if it has changed; returns the names of keys that are no longer allowed.

        If a file can't be read now, its key stays allowed: the file may just be replaced.
        """
        try:
            with os.scandir(self._directory) as entries:
                seen = frozenset((entry.name, entry.inode()) for entry in entries)
        except OSError as error:
            log.warning("%s: can't be read, the allowed keys stay the same: %s", self._directory, error.strerror)
            return []
        if seen == self._seen:
            return []
        self._seen = seen
        names = {name for name, _ in seen}
        before = self._keys
        self._revoked |= {key.public: key.name for key in self._read(names, REVOKED).values()}
        self._by_file = self._read(names, KEY)
        self._keys = {key.public: key for key in self._by_file.values() if key.public not in self._revoked}
        return sorted(key.name for public, key in before.items() if public not in self._keys)

    def find(self, public: str) -> Key | None:
        """The allowed key with this public half."""
        return self._keys.get(public)

    def was_revoked(self, public: str) -> str:
        """The name of the revoked key with this public half; empty if there is none."""
        return self._revoked.get(public, "")

    def refusal(self, receiver: Receiver, public: str, message: Message) -> Refusal | None:
        """Why a message with this key is refused; None if it is allowed."""
        key = self._keys.get(public)
        if key is None:
            name = self._revoked.get(public, "")
            return Refusal("revoked_key", f"the key {name or public} is not allowed here any more")
        return refusal(receiver, key.role, key.name, message)

    def _read(self, names: Iterable[str], suffix: str) -> dict[str, Key]:
        found: dict[str, Key] = {}
        for name in sorted(name for name in names if name.endswith(suffix)):
            try:
                found[name] = read(self._directory / name)
            except KeysError as error:
                log.warning("%s", error)
                if name in self._by_file:
                    found[name] = self._by_file[name]
        return found


def _role(path: Path) -> str:
    """The role of a key; empty if the file can't be read."""
    try:
        return read(path).role
    except KeysError:
        return ""


def _made_by(role: KeyRole, name: str) -> str:
    if role == "daemon":
        return "init"
    return f"add {shell_word(name or role)}" + (f" --role {role}" if role != "node" else "")


def _check_private(path: Path) -> None:
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        wanted, command = MODES[path.is_dir()]
        raise KeysError(f"{path}: is open to others (mode {mode:o}, not {wanted:o}): {command} {path}")
