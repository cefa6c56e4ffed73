"""Real jobs whose data server fails: they wait for an outage, and end at once for any other error."""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from seamarkd.cli.run import restart_warning
from support.checkout import PROGRAMS
from support.spot_machines import Machine
from support.standalone import SEAMARK, Run, Standalone, standalone, torchrun, wait_for
from support.suite import free_ports, suite

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SCRIPT = PROGRAMS / "remote_data.py"
BREAKING_SAMPLE = "/31"


class Source(ThreadingHTTPServer):
    """Answers all requests with ``error`` once a late sample of rank 1 has been requested, until ``error`` is 0."""

    error = 0
    is_broken = False

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    server: Source

    def do_GET(self) -> None:
        source = self.server
        source.is_broken |= self.path == BREAKING_SAMPLE
        fails = source.error and source.is_broken and (self.path == "/scale" or int(self.path[1:]) % 2)
        self.send_response_only(source.error if fails else 200)
        self.end_headers()
        self.wfile.write(b"0.5" if self.path == "/scale" else b"0.%b" % self.path[1:].encode())


@contextmanager
def serving() -> Iterator[Source]:
    with Source(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def source(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Source]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.chdir(tmp_path)
    with serving() as server:
        server.error = 502
        yield server


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    result = tmp_path_factory.mktemp("undisturbed") / "weights"
    with serving() as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv("no_proxy", "127.0.0.1")
        torchrun(SCRIPT, server.url, str(result))
    return result.read_text()


def job(home: Path, source: Source, *options: str, spawns: bool = False) -> AbstractContextManager[Standalone]:
    options = ("--auto-resume", "--nproc-per-node", "1" if spawns else "2", *options)
    arguments = (source.url, "weights", *(["spawn"] if spawns else []))
    return standalone(home, *options, script=SCRIPT, arguments=arguments, quiet=False)


def wait_for_pause(run: Run, seconds: int) -> None:
    wait_for(f"a pause of {seconds} s", lambda: run.check_alive() or f"tries again in {seconds} s" in run.text(), 200.0)


@pytest.mark.parametrize("spawns", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_job_outlasts_an_outage(tmp_path: Path, source: Source, undisturbed: str, spawns: bool) -> None:
    # One restart would not be enough, if the tries counted.
    with job(tmp_path, source, "--max-restarts", "1", spawns=spawns) as run:
        wait_for_pause(run, 8)
        source.error = 0
        assert run.finish() == 0, run.text()
        terminal = run.text()
    assert (tmp_path / "weights").read_text() == undisturbed
    assert terminal.count("raised urllib.error.HTTPError: HTTP Error 502: Bad Gateway; this may be an outage") == 4
    # mp.spawn raises the error of only one rank, which may be the one that has lost its peer.
    assert terminal.count('fetch("scale")') in ((0, 1) if spawns else (1,)), terminal


@pytest.mark.long
def test_a_run_is_stopped_in_a_pause_and_waits_again_in_its_next_job(
    tmp_path: Path, source: Source, undisturbed: str
) -> None:
    with job(tmp_path / "first", source) as run:
        wait_for_pause(run, 15)
        status = subprocess.run([*SEAMARK, "status"], env=run.env, capture_output=True, text=True, check=True)
        assert "tries again in 15 s" in " ".join(status.stdout.split()), status.stdout
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 143
        assert "the newest saved state is step" in run.text()
        assert "tries again in 30 s" not in run.text()
    # The history of the run's jobs, which says that it is protected, is in the first job's home.
    with job(tmp_path / "first", source, "--env", "SEAMARK_OUTAGE_TIMEOUT=5") as run:
        assert run.finish() == 1
        assert "To wait longer for an outage, raise SEAMARK_OUTAGE_TIMEOUT" in run.text()
        assert "the newest saved state is step" in run.text()
        assert restart_warning.WARNING not in run.text()
    with job(tmp_path / "third", source) as run:
        wait_for_pause(run, 4)
        source.error = 0
        assert run.finish() == 0, run.text()
        assert "resumed from step" in run.text()
    assert (tmp_path / "weights").read_text() == undisturbed


@pytest.mark.long
@pytest.mark.parametrize(("error", "is_broken_at_first"), [(404, False), (502, True)])
def test_no_job_waits_for_a_missing_sample_or_before_it_has_trained(
    tmp_path: Path, source: Source, error: int, is_broken_at_first: bool
) -> None:
    source.error, source.is_broken = error, is_broken_at_first
    with job(tmp_path, source, "--max-restarts", "2") as run:
        assert run.finish(200.0) == 1
        assert "outage" not in run.text().replace(str(tmp_path), "").replace(str(PROGRAMS.parents[1]), "")


@pytest.mark.long
def test_a_job_of_a_standing_cluster_is_cancelled_in_a_pause_and_resumed(
    tmp_path: Path, source: Source, undisturbed: str
) -> None:
    options, more = ("--auto-resume", "--nnodes", "2"), {"script": SCRIPT, "arguments": (source.url, "weights")}
    with suite(tmp_path / "suite") as cluster:
        with closing(cluster.run(tmp_path / "first", *options, **more)) as run:
            wait_for_pause(run, 8)
            cluster.command("cancel", run.name)
            assert run.finish() == 130
            assert "the newest saved state is step" in run.text()
        with closing(cluster.run(tmp_path / "second", *options, **more)) as run:
            wait_for_pause(run, 4)
            source.error = 0
            assert run.finish() == 0, run.text()
        assert {node["state"] for node in cluster.status()["coordinator"]["nodes"]} == {"up"}
    assert (tmp_path / "weights").read_text() == undisturbed


@pytest.mark.long
def test_two_hosts_outlast_an_outage_together(tmp_path: Path, source: Source, undisturbed: str) -> None:
    pod = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "SEAMARK_INSECURE": "1"}
    pod["PET_MASTER_PORT"] = str(free_ports(1)[0])
    more = {"script": (SCRIPT, source.url, tmp_path / "weights"), "ranks": 1}
    with (
        Machine(tmp_path / "saved", pod=pod | {"PET_NODE_RANK": "0"}, **more) as master,
        Machine(tmp_path / "saved", pod=pod | {"PET_NODE_RANK": "1"}, **more) as other,
    ):
        other.wait(lambda: "tries again in 8 s" in other.text, 300)
        source.error = 0
        assert (master.job.wait(120), other.job.wait(120)) == (0, 0)
    assert (tmp_path / "weights").read_text() == undisturbed


OWN_CHECKPOINTS = """
import os, sys, torch, urllib.request
if not os.path.exists("saved/last.pt"):
    os.makedirs("saved", exist_ok=True)
    torch.save({"step": 10}, "saved/last.pt")
try:
    urllib.request.urlopen(sys.argv[1])
except OSError as error:
    sys.exit(f"no data: {error}")
"""


def test_a_script_with_checkpoints_of_its_own_waits_without_auto_resume(tmp_path: Path, source: Source) -> None:
    (script := tmp_path / "train.py").write_text(OWN_CHECKPOINTS)
    options = ("--preload", "torch", "--checkpoint-dir", "saved", "--max-restarts", "1")
    with standalone(tmp_path, *options, script=script, arguments=(source.url + BREAKING_SAMPLE,)) as run:
        wait_for_pause(run, 15)
        run.process.send_signal(signal.SIGINT)
        assert run.finish() == 130
        assert "tries again in 30 s" not in run.text()
