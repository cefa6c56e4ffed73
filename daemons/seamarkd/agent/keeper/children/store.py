"""The server of a job's TCPStore, and the socket that it listens on."""

from __future__ import annotations

import ctypes
import errno
import importlib.util
import ipaddress
import signal
import socket
import sys
import types
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..base.requests import Refused
from ..shared import open_files


@dataclass
class Store:
    """The server of a job's TCPStore. The fork server has the listening socket as well."""

    host: str
    port: int
    listener: int

    def command_line(self) -> list[str]:
        return [sys.executable, "-m", "torch.distributed.TCPStore", self.host, str(self.port)]

    def run(self, serving: Callable[[], None] = lambda: None) -> None:
        # Slurm sends them to every process of a job. The ranks save a checkpoint then, and need their store for it.
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, signal.SIG_IGN)
        # Each rank of the job connects to this process.
        open_files.raise_limit()
        look_up_hosts_in_files()
        tcp_store = load_tcp_store()
        # The TCPStore also connects to itself as a client, which needs a real address.
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.host, self.host)
        options = {"is_master": True, "wait_for_workers": False, "master_listen_fd": self.listener}
        try:
            store = tcp_store(host, self.port, **options)
        except NotImplementedError:
            # Before torch 2.8, the libuv server can't take over a listening socket; the other server can.
            store = tcp_store(host, self.port, **options, use_libuv=False)
        serving()
        while store is not None:
            signal.pause()


def load_tcp_store() -> Any:
    """The class ``torch.distributed.TCPStore``.

    A process that only serves a store does not need the rest of PyTorch, whose import takes two seconds. So PyTorch's
    compiled part is loaded into empty packages. If this release of PyTorch does not allow it, all of it is imported.
    """
    if "torch" not in sys.modules and (spec := importlib.util.find_spec("torch")) and spec.origin:
        root = Path(spec.origin).parent
        packages = {"torch": root, "torch.distributed": root / "distributed"}
        try:
            for name, path in packages.items():
                package = sys.modules[name] = types.ModuleType(name)
                package.__path__ = [str(path)]
            ctypes.CDLL(str(root / "lib/libtorch_global_deps.so"), mode=ctypes.RTLD_GLOBAL)
            importlib.import_module("torch._C")._c10d_init()
            return importlib.import_module("torch._C._distributed_c10d").TCPStore
        except (ImportError, OSError, AttributeError):
            for name in packages:
                del sys.modules[name]
    return importlib.import_module("torch.distributed").TCPStore


def look_up_hosts_in_files() -> None:
    """Make host names in this process come from files alone, never from a name server.

    The store looks up the name of every client that it accepts, only to log it, on the thread that serves all clients.
    With a slow name server the whole job would wait for seconds.
    """
    configure = getattr(ctypes.CDLL(None), "__nss_configure_lookup", None)
    if configure is not None:
        configure(b"hosts", b"files")


def listen(host: str, port: int) -> socket.socket:
    try:
        version = ipaddress.ip_address(host).version
    except ValueError as error:
        # Host names are refused: looking one up can block the keeper for seconds.
        sentence = f"host must be a numeric address of this node, not {host[:80]!r}"
        raise Refused("bad_host", sentence) from error
    sock = socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if version == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind((host, port))
        sock.listen(socket.SOMAXCONN)
    except OSError as error:
        sock.close()
        if error.errno == errno.EADDRINUSE:
            raise Refused("port_in_use", f"port {port} of {host} is in use by another process") from error
        raise Refused("bad_host", f"can't listen on port {port} of {host}: {error.strerror}") from error
    return sock
