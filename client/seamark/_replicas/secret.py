"""The secret that replica groups prove to each other before one heals from another.

They are started separately, so they don't share a job's secret.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from seamark._base import files
from seamark._base.hostnames import is_loopback
from seamark._base.job_settings import SECRET_FILE
from seamark._protocol.default_addresses import check_owner, chosen_run_directory
from seamark._protocol.interfaces import each_address, host_of
from seamark._protocol.keys import Key

OWN_FILE = "replicas.secret"
"""The name of a user's secret in the run directory of a host."""
PUBLIC = b"insecure"
CURE = (
    f"all replica groups need the same client.key, or without keys the same user and XDG_RUNTIME_DIR, or the same "
    f"secret in the file {SECRET_FILE}"
)


def replica_secret(lighthouse: str, key: Key | None, environ: Mapping[str, str] = os.environ) -> bytes:
    """Returns the secret of the replica groups of a lighthouse. ``key`` is their key for it, if it has keys.

    Call it for each connection: a cleaner of temporary files may remove the user's secret during a long training.

    Raises:
        OSError: the secret can't be read or created.
    """
    if key is not None:
        return key.secret.encode()
    if named := SECRET_FILE.read(environ):
        return _read(Path(named))
    hosts = filter(None, map(host_of, each_address(lighthouse)))
    if not all(map(is_loopback, hosts)):
        # Only --insecure opens a lighthouse without keys to other hosts, and these may have nothing in common.
        return PUBLIC
    directory = chosen_run_directory(environ, os.geteuid())
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_owner(directory)
    path = directory / OWN_FILE
    if not path.exists():
        # Several replica groups may try this at once, and the first one wins.
        with suppress(FileExistsError):
            files.write(path, secrets.token_hex(32).encode(), mode=files.PRIVATE, replace=False)
    return _read(path)


def _read(path: Path) -> bytes:
    secret = path.read_bytes().strip()
    if not secret:
        raise OSError(f"{path} is empty, but should have the secret of the replica groups")
    return secret
