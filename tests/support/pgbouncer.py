"""A real PgBouncer in front of a test's PostgreSQL server."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from support.postgres_server import free_port, unprivileged
from support.requirements import require
from support.standalone import wait_for


@contextmanager
def pgbouncer(url: str, **settings: object) -> Iterator[str]:
    """The address of this database through a PgBouncer with these settings. Skips the test if there is none."""
    program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    require(program, "PgBouncer is not installed: `apt install pgbouncer`")
    server, port = urlsplit(url), free_port("127.0.0.1")
    with tempfile.TemporaryDirectory(prefix="seamark-pgbouncer-") as directory:
        home = Path(directory)
        own = {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": "", "auth_file": home / "users"}
        lines = "".join(f"{name} = {value}\n" for name, value in (own | settings).items())
        (home / "ini").write_text(f"[databases]\n* = host={server.hostname} port={server.port}\n[pgbouncer]\n{lines}")
        (home / "users").write_text(f'"{server.username}" "{server.password}"\n')
        # PgBouncer refuses to run as root, and its user may not be able to enter the program's directory.
        shutil.copy(program, home / "pgbouncer")
        for path in (home, *home.iterdir()):
            path.chmod(0o755)
        command = [*unprivileged(), str(home / "pgbouncer"), str(home / "ini")]
        with (home / "log").open("wb") as log, subprocess.Popen(command, stderr=log) as process:
            try:
                wait_for("PgBouncer", lambda: process.poll() is not None or "process up" in (home / "log").read_text())
                assert process.poll() is None, (home / "log").read_text()
                yield url.replace(f":{server.port}/", f":{port}/")
            finally:
                process.kill()
