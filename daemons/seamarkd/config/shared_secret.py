"""The one secret that all hosts of a job share, and the CURVE keys that each of them derives from it."""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
from collections.abc import Mapping
from pathlib import Path

import zmq
from zmq.utils import z85

from seamark._base import files
from seamark._base.job_settings import INSECURE, SECRET, SECRET_FILE
from seamark._base.shell import shell_word
from seamark._base.text_files import read_text
from seamark._protocol.authority import KeyRole
from seamark._protocol.keys import Key
from seamarkd.config.settings import SettingsError

SHORTEST, FEWEST_DIFFERENT = 32, 6
"""Minimum length of the secret, and minimum number of distinct characters in it.

The secret must be long and random, because an attacker can test guesses offline against a recorded handshake.
"""
PUBLIC_SECRET = "insecure"
"""The insecure mode derives its keys from this word. They stop no attacker, but still keep two jobs apart."""
HOW_TO_MAKE = (
    "Make one with: python -c 'import secrets; print(secrets.token_hex(32))', and give every host the same value in "
    f"{SECRET}, or in a file named by {SECRET_FILE}"
)


def find_secret(environ: Mapping[str, str], *, insecure: bool, shared_home: bool) -> str:
    """Returns the secret from ``SEAMARK_SECRET``, from ``SEAMARK_SECRET_FILE``, or from ``~/.config/seamark/secret``.

    Args:
        environ: the command's environment.
        insecure: the settings allow connections without keys.
        shared_home: all hosts see the same home directory, so a missing secret is created there.

    Raises:
        SettingsError: there is no secret, or it is unreadable or too short.
    """
    if SECRET.name in environ:
        return _checked(environ[SECRET.name], SECRET.name)
    named = SECRET_FILE.read(environ)
    if not named and (insecure or INSECURE.read_or_default(environ)):
        return PUBLIC_SECRET
    config = environ.get("XDG_CONFIG_HOME") or os.path.join(environ.get("HOME") or os.path.expanduser("~"), ".config")
    path = Path(named) if named else Path(config, "seamark", "secret")
    try:
        if not named:
            _prepare_default(path, create=shared_home)
        return _checked(read_text(path), str(path))
    except OSError as error:
        raise SettingsError([f"{path}: can't read the job's secret: {error.strerror}. {HOW_TO_MAKE}"]) from None
    except ValueError as error:
        raise SettingsError([f"{path}: {error}"]) from None


def _prepare_default(path: Path, *, create: bool) -> None:
    if not os.path.exists(path):
        if not create:
            risk = "everyone who reaches the master could run programs as you"
            trusting = f"On a network that you trust, {INSECURE}=1 runs the job without a secret"
            raise SettingsError([f"a job on several hosts needs a secret, or {risk}. {HOW_TO_MAKE}. {trusting}"])
        path.parent.mkdir(parents=True, exist_ok=True)
        # All hosts try this at once, and the first one wins.
        with contextlib.suppress(FileExistsError):
            files.write(path, f"{secrets.token_hex(32)}\n".encode(), mode=files.PRIVATE, replace=False)
    # A named file is not checked, because Kubernetes mounts secrets with mode 644.
    if path.stat().st_mode & 0o077:
        raise SettingsError([f"{path}: other users can read this secret: chmod 600 {shell_word(path)}"])


def _checked(text: str, source: str) -> str:
    secret = text.strip()
    if len(secret) < SHORTEST or len(set(secret)) < FEWEST_DIFFERENT:
        raise SettingsError([f"{source}: the secret needs at least {SHORTEST} random characters. {HOW_TO_MAKE}"])
    return secret


class JobKeys:
    """The CURVE keys of one job. Every host can derive all of them, so the daemons do not enforce key roles.

    Attributes:
        daemon: the key with which the head proves that it has the secret.
        visitor: the key with which a host asks any head of this job for its incarnation.
    """

    def __init__(self, secret: str, identity: str) -> None:
        self._seed = hmac.digest(os.fsencode(secret), os.fsencode(f"seamark job keys 1 {identity}"), "sha256")
        self.daemon, self.visitor = self._key("daemon", ""), self._key("operator", "")

    def member(self, incarnation: str) -> Key:
        """Returns the client key that only this ``incarnation`` of the head accepts.

        ZeroMQ reconnects automatically. With a permanent key, the ranks of a lost master would join the next master's
        job.
        """
        return self._key("client", incarnation)

    def _key(self, role: KeyRole, incarnation: str) -> Key:
        return Key(role, role, *self._pair(f"{role} {incarnation}"), self._pair("daemon ")[0])

    def _pair(self, purpose: str) -> tuple[str, str]:
        secret = z85.encode(hmac.digest(self._seed, purpose.encode(), "sha256"))
        return zmq.curve_public(secret).decode(), secret.decode()
