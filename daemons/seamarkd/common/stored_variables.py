"""What a standing cluster keeps of a job's environment after its end, for ``seamark resume``. This module is pure.

Any value may be a secret. So most variables leave only their name and a short digest, and the shell of ``seamark
resume`` has to provide the same value again.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping

from seamark._base import environment as names
from seamark._base.job_settings import JOB_SECRET, SECRET, SETTINGS
from seamark._base.passwords import without_passwords
from seamark._protocol.messages import StoredVariables

DIGEST_BYTES = 2
"""Enough to notice another value, and too little to confirm a guessed password."""
OF_OPTIONS = (
    names.VIRTUAL_LOCAL_RANK,
    names.SEPARATE_STDERR,
    names.WHOLE_LOGS,
    names.RESTARTS_ASKED,
    names.AUTO_RESUME,
    names.REQUIRE_RESUME,
    names.DRILL,
    names.PARENT_STEP,
    names.RESUME_FROM,
    names.RESUME_STEP,
    names.SKIP_STEPS,
    names.FROM_SCRATCH,
    names.FIRST_JOB,
    names.EARLIER_MASTERS,
)
"""The variables that options or a new master set. A job never inherits them from the environment of its command."""
OF_SEAMARK = frozenset(
    {*OF_OPTIONS, *SETTINGS, names.COMMAND, names.CHECKPOINT_DIR, names.JOB_FILES, names.LEAVE_SLOW_HOSTS}
    - {JOB_SECRET.name, SECRET.name}
)
PUBLIC = re.compile(
    r"(LD_LIBRARY_|PYTHON)?PATH|VIRTUAL_ENV|CONDA_(PREFIX|DEFAULT_ENV)|(CUDA|HIP|ROCR)_VISIBLE_DEVICES|OMP_NUM_THREADS"
    r"|PYTHONUNBUFFERED|ROLE_NAME|TORCHELASTIC_USE_AGENT_STORE|LANG|LC_\w+|PWD"
)
"""Other variables that are known to hold no secret."""
OF_A_LOGIN = re.compile(
    r"_.*|OLDPWD|SHLVL|PS1|LINES|COLUMNS|LS_COLORS|(COLOR)?TERM|TERM(INFO|CAP)|STY|WINDOW(ID)?|DISPLAY|XAUTHORITY|MAIL"
    r"|KRB5CCNAME|GPG_TTY|BROWSER|GIT_ASKPASS|MOTD_SHOWN|INVOCATION_ID|JOURNAL_STREAM|CONDA_(SHLVL|PREFIX_\d+)|TMUX"
    r"|(SSH|TERM|TMUX|ZELLIJ|XDG_SESSION|DBUS|SUDO|VSCODE|GNOME|KONSOLE|KITTY|WAYLAND|SYSTEMD|JPY|STARSHIP)_\w+"
)
"""The variables that describe a terminal or a login, and so differ between any two."""


def stored(env: Mapping[str, str]) -> StoredVariables:
    """Returns what may be kept of a job's environment."""
    values = {}
    digests = {}
    for name, value in env.items():
        if (name in OF_SEAMARK or PUBLIC.fullmatch(name)) and without_passwords(value) == value:
            values[name] = value
        elif name != JOB_SECRET.name:
            digests[name] = _digest(value)
    return StoredVariables(values, digests)


def restored(variables: StoredVariables, shell: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that the job had, with the values of ``shell`` for those that were not kept."""
    return {name: shell[name] for name in variables.digests if name in shell} | variables.values


def changed(variables: StoredVariables, shell: Mapping[str, str]) -> list[str]:
    """Returns the job's variables that ``shell`` lacks or has with another value, except those of a login."""
    return sorted(
        name
        for name, digest in variables.digests.items()
        if not OF_A_LOGIN.fullmatch(name) and (name not in shell or _digest(shell[name]) != digest)
    )


def _digest(value: str) -> str:
    return hashlib.blake2s(os.fsencode(value), digest_size=DIGEST_BYTES).hexdigest()
