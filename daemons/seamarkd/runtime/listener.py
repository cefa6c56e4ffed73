"""Binds a ZeroMQ socket to an address, and again if the file of its unix socket was removed."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import zmq

from seamark._protocol.default_addresses import listens
from seamark._protocol.keys import Key
from seamark._protocol.sockets import bind
from seamarkd.config.directories import private
from seamarkd.errors import StateError

log = logging.getLogger(__name__)


class Listener:
    """Binds a socket. A cleaner of /tmp or a logout may remove its file later: ``restore`` binds it again.

    Only the daemon's user, and the members of the group with the id ``group``, can connect to a unix socket.

    Raises:
        ValueError, zmq.ZMQError: as ``bind``.
        StateError: the path is a file that is not a socket; ZeroMQ would remove it.
    """

    def __init__(self, socket: zmq.Socket[Any], address: str, key: Key | None = None, group: int | None = None) -> None:
        self._socket = socket
        self._group = group
        self._address = address
        self._path = Path(address.removeprefix("ipc://")) if address.startswith("ipc://") else None
        if self._path is not None:
            if not self._path.parent.exists():
                self._make_directory(self._path.parent)
            _check_free(self._path)
            if listens(self._path):
                # ZeroMQ would replace the socket of the process that listens there.
                raise zmq.ZMQError(errno.EADDRINUSE)
        with _for_this_user_alone():
            bind(socket, address, key)
        self._let_group_in()
        self._inode = self._found()
        self._failed = False

    def restore(self) -> None:
        """Binds the socket again if its file was removed or replaced. Existing connections continue."""
        if self._path is None or self._found() == self._inode:
            return
        try:
            self._make_directory(self._path.parent)
            # The first binding stays: if ZeroMQ ended it, it would remove the new file.
            _check_free(self._path)
            with _for_this_user_alone():
                self._socket.bind(self._address)
            self._let_group_in()
        except (OSError, StateError, zmq.ZMQError) as error:
            if not self._failed:
                log.error("%s was removed and can't be created again: %s", self._path, error)
            self._failed = True
            return
        self._inode = self._found()
        self._failed = False
        log.warning("%s was removed, and was created again", self._path)

    def _make_directory(self, path: Path) -> None:
        """Creates the socket directory.

        In a shared cluster other users may enter it, and each socket's permissions control who can connect.
        """
        is_new = not path.exists()
        private(path)
        if is_new and self._group is not None:
            path.chmod(0o755)

    def _let_group_in(self) -> None:
        if self._path is not None and self._group is not None:
            os.chown(self._path, -1, self._group)
            self._path.chmod(0o770)

    def _found(self) -> int:
        try:
            return self._path.stat().st_ino if self._path is not None else 0
        except OSError:
            return 0


@contextmanager
def _for_this_user_alone() -> Iterator[None]:
    usual = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(usual)


def _check_free(path: Path) -> None:
    if path.exists() and not path.is_socket():
        raise StateError(f"{path} is not a socket of Seamark: move the file away, or configure another address")
