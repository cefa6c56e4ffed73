"""A script in a worker of a real keeper behaves as under plain Python."""

from __future__ import annotations

import gzip
import json
import lzma
import shelve
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from support.keepers import (
    FORCE_EXEC,
    environment,
    keeper,
    play,
)

pytestmark = pytest.mark.integration


PROBE = """
    '''The probe's docstring.'''
    import __main__, json, os, signal, sys, threading
    import multiprocessing
    # The signals 32 and 33 are the C library's own, and differ with the way a program is started.
    LIBC = 1 << 31 | 1 << 32
    main = vars(__main__)
    file = {} if __spec__ is None else {"spec": [__spec__.name, __spec__.origin]}
    number: int = 1
    print(json.dumps({
        **file,
        "names": sorted(main),
        "values": {name: main.get(name) for name in ("__name__", "__doc__", "__file__", "__package__", "__cached__")},
        "loader": [type(__loader__).__name__, __loader__.name, __loader__.path],
        "builtins": type(__builtins__).__name__,
        "annotations": str(__main__.__annotations__),
        "argv": sys.argv, "orig_argv": sys.orig_argv, "path": sys.path, "executable": sys.executable,
        "flags": str(sys.flags), "env": dict(os.environ), "cwd": os.getcwd(),
        "leads": [os.getsid(0) == os.getpid(), os.getpgid(0) == os.getpid()],
        "handlers": {str(n): str(signal.getsignal(n)) for n in signal.valid_signals() if signal.getsignal(n)},
        "mask": [int(n) for n in signal.pthread_sigmask(signal.SIG_BLOCK, ())],
        "wakeup": signal.set_wakeup_fd(-1),
        "ignored": [int(line.split()[1], 16) & ~LIBC for line in open("/proc/self/status") if line[:6] == "SigIgn"],
        "stdin": os.readlink("/proc/self/fd/0"), "stdio": [sys.stdout.encoding, sys.stdout.errors],
        "umask": os.umask(0), "meta_path": len([f for f in sys.meta_path if not hasattr(f, "waiting")]),
        "awaited": [name for f in sys.meta_path for name in getattr(f, "waiting", ()) if name not in ("torch", "pdb")],
        "threads": [t.name for t in threading.enumerate()],
        "command": open("/proc/self/cmdline").read().rstrip("\\0").split("\\0"),
        "parent": str(multiprocessing.parent_process()),
        "fds": len(os.listdir("/proc/self/fd")),
    }))
"""


@pytest.mark.parametrize(
    ("form", "env", "ahead"),
    [
        ("script", {}, False),
        ("link", {}, False),
        ("module", {}, False),
        ("script", {}, True),
        ("module", {}, True),
        ("script", FORCE_EXEC, True),
        ("module", FORCE_EXEC, False),
    ],
    ids=["script", "link", "module", "script forked ahead", "module forked ahead", "script execed", "module execed"],
)
def test_a_worker_sees_what_it_sees_under_plain_python(
    directory: Path, env: dict[str, str], form: str, ahead: bool
) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            # What the keeper holds for another worker is none of this one's.
            await session.start("other", session.script("import signal; signal.pause()"))
            (directory / "work" / "package").mkdir(parents=True)
            session.script(PROBE, "work/package/probe.py")
            (directory / "work" / "probe.py").symlink_to("package/probe.py")
            target = {"script": "package/probe.py", "link": "probe.py", "module": "package.probe"}[form]
            module = form == "module"
            argv = [target, "--flag", "two words", "--"]
            cwd = str(directory / "work")
            spare = await session.spare() if ahead else 0
            exited, output = await session.run("probe", *argv, cwd=cwd, env=env | {"A": "ä"}, module=module)
            assert exited.status == 0, output
            assert exited.forked is (not env)
            assert (exited.pid == spare) is (ahead and exited.forked)
            seen = json.loads(output)
            # The agent says where it is, and the page and the memory are two descriptors more.
            del seen["env"]["SEAMARK_ADDRESS"]
            page = int(seen["env"].pop("SEAMARK_PROGRESS_FD"))
            assert page > 2
            memory = int(seen["env"].pop("SEAMARK_MEMORY_FD"))
            assert memory > 2
            assert seen["env"].pop("SEAMARK_WORKER") == f"{exited.pid}:{page}:{memory}:1"
            seen["fds"] -= 2
            plain = subprocess.run(
                ["env", "--default-signal", sys.executable, *(["-m"] if module else []), *argv],
                cwd=cwd,
                env=environment(OMP_NUM_THREADS="1", A="ä", **env),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                start_new_session=True,
                check=True,
            )
            assert seen == json.loads(plain.stdout)

    play(scenario())


RAISING = {
    "error": "def f():\n    1 / 0\ntry:\n    f()\nexcept ArithmeticError as e:\n    raise KeyError(1) from e\n",
    "syntax": "print(1)\ndef broken(:\n",
    "interrupt": "raise KeyboardInterrupt\n",
    "exit": "import sys\nsys.exit('a sentence')\n",
    "hook": "import sys\nsys.excepthook = lambda *a: print(a[0].__name__, a[2].tb_lineno, a[2].tb_next)\n1 / 0\n",
    "atexit": "import atexit\natexit.register(print, 'at exit')\n1 / 0\n",
}


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_error_reports_show_no_keeper_frames(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            for name, source in RAISING.items():
                session.script(source, f"{name}.py")
            scripts = [((f"{name}.py",), False) for name in RAISING]
            for argv, module in [*(scripts[:2] if env else scripts), (("error",), True)]:
                slot = f"{argv[0]}-{module}"
                await session.run(slot, *argv, module=module, env=env)
                with (directory / "plain").open("wb+") as output:
                    command = [sys.executable, *(["-m"] if module else []), *argv]
                    subprocess.run(
                        command, cwd=directory, env=environment(**env), stdout=output, stderr=subprocess.STDOUT
                    )
                    output.seek(0)
                    assert session.log(slot).read_bytes() == output.read()

    play(scenario())


@pytest.mark.parametrize("env", [{}, FORCE_EXEC], ids=["forked", "execed"])
def test_nothing_that_was_written_is_lost_at_the_end(directory: Path, env: dict[str, str]) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(
                """
                import atexit, ctypes, sys, threading, time
                left = open("left", "w")
                left.write("in a file")
                atexit.register(lambda: left.write(", at exit"))
                threading.Thread(target=lambda: (time.sleep(0.2), left.write(", by a thread"))).start()
                ctypes.CDLL(None).printf(b"from C, ")
                sys.exit(4)
                """
            )
            exited, output = await session.run("worker", path, env=env)
            assert (exited.status, output) == (4, "from C, ")
            assert (directory / "left").read_text() == "in a file, by a thread, at exit"

    play(scenario())


@pytest.mark.parametrize("freeze", ["", "gc.freeze()"], ids=["plain", "frozen"])
def test_files_that_a_script_has_left_open_are_complete(directory: Path, freeze: str) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(
                f"""
                import gc, gzip, lzma, shelve, tarfile, tempfile, zipfile
                archive = zipfile.ZipFile("zip", "w")
                archive.writestr("member", "text")
                files = [open("plain", "w"), gzip.open("gz", "wt"), lzma.open(open("xz", "wb"), "wt")]
                shelf, tar = shelve.open("shelf"), tarfile.open("tar", "w|gz")
                temporary = tempfile.NamedTemporaryFile(dir=".", suffix=".temporary")
                {freeze}
                for file in files:
                    file.write("text")
                shelf["key"] = "text"
                tar.addfile(tarfile.TarInfo("member"))
                """
            )
            exited, output = await session.run("worker", path)
            assert (exited.status, output) == (0, "")
            assert (directory / "plain").read_text() == "text"
            assert gzip.decompress((directory / "gz").read_bytes()) == b"text"
            assert lzma.decompress((directory / "xz").read_bytes()) == b"text"
            with zipfile.ZipFile(directory / "zip") as archive:
                assert archive.read("member") == b"text"
            with shelve.open(directory / "shelf") as shelf, tarfile.open(directory / "tar") as tar:
                assert (dict(shelf), tar.getnames()) == ({"key": "text"}, ["member"])
            assert list(directory.glob("*.temporary")) == []

    play(scenario())


def test_daemon_threads_that_are_stuck_in_files_do_not_hold_up_the_end(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(
                """
                import http.client, select, socket, threading
                client, server = socket.socketpair()
                server.send(b"HTTP/1.1 200 OK\\r\\n\\r\\n")
                response = http.client.HTTPResponse(client)
                response.begin()
                server.send(b"the first part")
                threading.Thread(target=response.read, daemon=True).start()
                unread, peer = socket.socketpair()
                metrics = unread.makefile("w")
                threading.Thread(target=metrics.write, args=["x" * 10_000_000], daemon=True).start()
                while select.select([client], [unread], [], 0) != ([], [], []):
                    pass
                left = open("left", "w")
                left.write("text")
                """
            )
            exited, output = await session.run("worker", path)
            assert (exited.status, output, (directory / "left").read_text()) == (0, "", "text")

    play(scenario())


def test_a_file_of_a_preloaded_module_is_flushed_and_nothing_is_written_twice(directory: Path) -> None:
    async def scenario() -> None:
        (directory / "journal.py").write_text("file = open('journal', 'a')\nfile.write('imported')")
        env = {"PYTHONPATH": str(directory)}
        async with keeper(directory, preload=["journal"], env=environment(**env)) as session:
            path = session.script("import journal, sys; journal.file.write(sys.argv[1])")
            for slot in ("a", "b"):
                exited, output = await session.run(slot, path, f", {slot}", env=env)
                assert (exited.status, output) == (0, "")
            assert (directory / "journal").read_text() == "imported, a, b"

    play(scenario())


def test_output_arrives_line_by_line_and_standard_input_is_empty(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script("import sys, signal; print(repr(sys.stdin.read())); signal.pause()")
            await session.start("worker", path)
            assert await session.printed("worker") == ["''"]

    play(scenario())
