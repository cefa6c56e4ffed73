"""A real PostgreSQL server for tests: its own directory, processes and port, and nothing of it is left at the end.

    with postgres_server() as server:
        PostgresDatabase(server.url, epoch)
        server.kill()        # as a power cut, but for the disk's cache
        server.start()       # at the same address

The server ends with the thread that started it, so start it from the main thread.
"""

from __future__ import annotations

import glob
import os
import pwd
import random
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

import psutil
import pytest

from support.requirements import require

START_TIMEOUT = 60.0
PORTS = range(20_000, 32_000)
"""Below the ports that the kernel gives to outgoing connections, so that a restarted server finds its port free."""
USERS = ("postgres", "nobody")
"""PostgreSQL refuses to run as root. Then it runs as the first of these users that exists."""
MISSING = (
    "PostgreSQL is not installed: `apt install postgresql`, or put `initdb` and `postgres` on PATH, "
    "for example with `micromamba install -c conda-forge postgresql`"
)


def programs() -> Path | None:
    """The directory of ``initdb`` and ``postgres``; None if PostgreSQL is not installed."""
    found = shutil.which("initdb")
    places = [Path(found).resolve().parent] if found else []
    places += [Path(place) for place in sorted(glob.glob("/usr/lib/postgresql/*/bin"), reverse=True)]
    return next((place for place in places if (place / "initdb").exists() and (place / "postgres").exists()), None)


class PostgresServer:
    """A server with one empty database.

    Attributes:
        url: of the database, with user and password.
        log: the path of the server's log.
        process: the server's first process.
    """

    def __init__(self, home: Path, address: str, port: int, prefix: Sequence[str], fsync: bool) -> None:
        self.address, self.port = address, port
        self.log = home / "log"
        self._data = home / "data"
        self._home, self._prefix = home, prefix
        self._settings = {
            "listen_addresses": address,
            "unix_socket_directories": str(home),
            "fsync": "on" if fsync else "off",
        }
        password = secrets.token_hex(8)
        self.url = f"postgresql://seamark:{password}@{address}:{port}/postgres"
        self.socket_url = f"postgresql://seamark:{password}@/postgres?host={quote(str(home), safe='')}&port={port}"
        """The same database through a Unix socket."""
        self.process: subprocess.Popen[bytes] | None = None
        self._initialize(password)

    def _command(self, program: str, *arguments: str) -> list[str]:
        place = programs()
        assert place is not None, MISSING
        return [*self._prefix, *unprivileged(), str(place / program), *arguments]

    def _initialize(self, password: str) -> None:
        if os.geteuid() == 0:
            os.chown(self._home, _user().pw_uid, _user().pw_gid)
        secret = self._home / "password"
        secret.write_text(password)
        secret.chmod(0o644)  # the directory is private
        options = ("--username=seamark", f"--pwfile={secret}", "--auth=scram-sha-256", "--no-sync")
        command = self._command("initdb", f"--pgdata={self._data}", "--encoding=UTF8", "--locale=C", *options)
        done = subprocess.run(command, cwd=self._home, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        with (self._data / "pg_hba.conf").open("a") as file:
            file.write("host all all all scram-sha-256\n")

    def start(self) -> None:
        """Starts the server, also after ``kill``, and waits until it accepts connections."""
        assert self.process is None or self.process.poll() is not None, "the server runs already"
        deadline = time.monotonic() + START_TIMEOUT
        while not self._try_start(deadline):
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.05)

    def _try_start(self, deadline: float) -> bool:
        settings = [f"--{name}={value}" for name, value in self._settings.items()]
        command = self._command("postgres", "-D", str(self._data), "-p", str(self.port), *settings)
        status = self._data / "postmaster.pid"
        status.unlink(missing_ok=True)  # of a killed server
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self._home, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        while self.process.poll() is None and time.monotonic() < deadline:
            if status.exists() and status.read_text().rstrip().endswith("ready"):
                return True
            time.sleep(0.01)
        self.kill()
        return False

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Within this context, the server answers nothing. The kernel still accepts connections and data for it."""
        assert self.process is not None
        first = psutil.Process(self.process.pid)
        first.suspend()  # starts no other process
        stopped = [first, *first.children()]
        try:
            for process in stopped[1:]:
                process.suspend()
            yield
        finally:
            for process in stopped:
                process.resume()

    def kill(self) -> None:
        """Ends all processes of the server with SIGKILL."""
        if self.process is None or self.process.poll() is not None:
            return
        # A stopped server starts no other process meanwhile.
        self.process.send_signal(signal.SIGSTOP)
        others = psutil.Process(self.process.pid).children(recursive=True)
        for process in others:
            try:
                process.kill()
            except psutil.NoSuchProcess:
                continue
        self.process.kill()
        self.process.wait()
        while any(_lives(process) for process in others):
            time.sleep(0.005)


def unprivileged() -> list[str]:
    """The beginning of a command that does not run as root, and ends with this thread."""
    user: list[str] = []
    if os.geteuid() == 0:
        account = _user()
        user = [f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--clear-groups"]
    return ["setpriv", "--pdeathsig=QUIT", *user, "--"]


def _lives(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def _user() -> pwd.struct_passwd:
    return next(user for name in USERS for user in pwd.getpwall() if user.pw_name == name)


def free_port(address: str) -> int:
    while True:
        port = random.SystemRandom().choice(PORTS)
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            try:
                probe.bind((address, port))
            except OSError:
                continue
            return port


@contextmanager
def postgres_server(
    *, address: str = "127.0.0.1", port: int = 0, prefix: Sequence[str] = (), fsync: bool = False
) -> Iterator[PostgresServer]:
    """A server that runs.

    Args:
        address: where it listens.
        port: 0 chooses a free one. With a prefix, name one.
        prefix: runs the server through this command, such as ``ip netns exec NAME`` (needs root).
        fsync: whether commits wait for the disk. Only a power cut needs it; ``kill`` does not.
    """
    require(programs(), MISSING)
    assert port or not prefix, "name a port: the free ports of another network namespace are not known"
    home = Path(tempfile.mkdtemp(prefix="seamark-postgres-"))
    server = None
    try:
        server = PostgresServer(home, address, port or free_port(address), prefix, fsync)
        server.start()
        yield server
    finally:
        if server is not None:
            server.kill()
        shutil.rmtree(home)


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresServer]:
    """One server for all tests that only read and write. Tests that stop theirs start their own."""
    with postgres_server() as server:
        yield server


@pytest.fixture
def postgres_url(postgres: PostgresServer) -> Iterator[str]:
    """A database without tables: a schema of its own, which is deleted after the test."""
    import psycopg

    schema = f"test_{secrets.token_hex(8)}"
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE SCHEMA {schema}")
    yield f"{postgres.url}?options=-csearch_path%3D{schema}"
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"DROP SCHEMA {schema} CASCADE")
