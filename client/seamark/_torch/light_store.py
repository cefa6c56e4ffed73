"""A client of a TCPStore for a helper process, which would need seconds and hundreds of megabytes to import torch."""

from __future__ import annotations

import socket
import struct

TIMEOUT = 10.0
# From ``QueryType`` and ``validationMagicNumber`` in torch/csrc/distributed/c10d/TCPStoreBackend.hpp.
_VALIDATE = b"\x00"
_GET = b"\x03"
_APPEND = b"\x09"
_MAGIC = struct.pack("=I", 0x3C85F7CE)
_SIZE = struct.Struct("=Q")


class LightStore:
    """Has two methods of ``torch.distributed.TCPStore``. They raise an OSError if the store does not answer.

    Attributes:
        own_address: the address from which this host reaches the store.
    """

    def __init__(self, host: str, port: int) -> None:
        self._socket = socket.create_connection((host, port), TIMEOUT)
        self._answers = self._socket.makefile("rb")
        self.own_address: str = self._socket.getsockname()[0]
        self._socket.sendall(_VALIDATE + _MAGIC)

    def append(self, key: str, value: bytes) -> None:
        """Appends to the value of a key, which is created if needed."""
        self._socket.sendall(_APPEND + _sized(f"/{key}".encode()) + _sized(value))

    def get(self, key: str) -> bytes:
        """Returns the value of a key that exists."""
        self._socket.sendall(_GET + _sized(f"/{key}".encode()))
        (size,) = _SIZE.unpack(self._read(_SIZE.size))
        return self._read(size)

    def close(self) -> None:
        """Closes the connection."""
        self._answers.close()
        self._socket.close()

    def _read(self, size: int) -> bytes:
        if len(data := self._answers.read(size)) < size:
            raise ConnectionError("the store has closed the connection")
        return data


def _sized(data: bytes) -> bytes:
    return _SIZE.pack(len(data)) + data
