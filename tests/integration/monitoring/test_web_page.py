"""``seamark-web`` in a real browser: a killed rank is on the page within a second.

The tests leave the pictures of docs/operate/monitoring.md (``*.webp``) in the directory of ``--basetemp``.
"""

from __future__ import annotations

import http.client
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from programs.mock_nodes import node_name
from seamark._protocol.messages import JobStatus, SubmitJob
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.client import DaemonClient
from seamarkd.web.live import MOST
from support.browser import Browser, browser
from support.job_specs import job_spec
from support.many_nodes import mock_nodes
from support.standalone import wait_for
from support.suite import Suite, free_ports, suite
from support.uneven_jobs import uneven_job

pytestmark = pytest.mark.suite

ROLES = "lighthouse,coordinator,agent,web"
TAB, ENTER = ("Tab", 9), ("Enter", 13, "\r")
WATCH = """
    window.seenAt = 0;
    new MutationObserver(() => {
        if (!seenAt && /rank 1 on host.* lost: killed by SIGKILL/.test(document.getElementById("faults").innerText))
            seenAt = Date.now();
    }).observe(document.body, { subtree: true, childList: true, characterData: true });
"""


def page_of(port: int) -> dict[str, str]:
    return {"SEAMARK_WEB_ADDRESS": f"127.0.0.1:{port}", "SEAMARK_SUITE_ROLES": ROLES}


@pytest.fixture(scope="module")
def port() -> int:
    return free_ports(4)[3]  # a suite takes the first three


@pytest.fixture(scope="module")
def shown(tmp_path_factory: pytest.TempPathFactory, port: int) -> Iterator[Suite]:
    """A suite with its page."""
    with suite(tmp_path_factory.mktemp("w"), env=page_of(port)) as made:
        yield made


@pytest.fixture
def chromium(tmp_path: Path) -> Iterator[Browser]:
    with browser(tmp_path) as made:
        yield made
        assert made.errors == []


def picture(made: Browser, name: str, home: Path) -> None:
    """A picture for the documentation, if it was asked for."""
    made.wait("document.getAnimations().length == 0")
    made.screenshot(home / f"{name}.webp")


@pytest.mark.alone
def test_a_killed_rank_is_on_the_page_within_a_second(
    shown: Suite, port: int, chromium: Browser, tmp_path: Path
) -> None:
    chromium.open(f"http://127.0.0.1:{port}/jobs/train")
    chromium.wait("document.getElementById('connection').innerText.includes('there is no job named train')")
    endless = ("--steps", "100000", "--pause", "0.05")
    run = shown.run(tmp_path / "j", "--nnodes", "2", "--nproc-per-node", "2", name="train", arguments=endless)
    try:
        # The page of an error becomes that of the job when there is one.
        chromium.wait("document.getElementById('incidents') !== null")
        assert all("404" in error for error in chromium.errors), chromium.errors
        chromium.errors.clear()
        chromium.show_on("desktop")
        chromium.open(f"http://127.0.0.1:{port}/")
        chromium.wait("document.getElementById('connection').innerText.includes('live')")
        run.wait_step(1, 20, 0)
        chromium.wait("/train[^]*running[^]*4.4/.test(document.getElementById('jobs').innerText)")
        chromium.run(WATCH)
        killed_at = time.time()
        run.kill(1)
        seen_at = chromium.wait("seenAt") / 1e3
        assert seen_at - killed_at < 1.0
        chromium.wait("document.getElementById('faults').innerText.includes('was replaced')")
        run.wait_step(1, 40, 1)
        chromium.wait("document.getElementById('health').innerText.includes('Everything works')")
        chromium.wait("/4.4\\s+\\d+\\s+1\\s/.test(document.getElementById('jobs').innerText)")
        picture(chromium, "web-overview", tmp_path)

        # On to the job with the keyboard alone.
        for _ in range(20):
            chromium.press(*TAB)
            if chromium.run("document.activeElement.getAttribute('href') == '/jobs/train'"):
                break
        chromium.press(*ENTER)
        chromium.wait("location.pathname == '/jobs/train' && document.readyState == 'complete'")
        chromium.wait("/first step done\\s+[0-9.]+ ms/.test(document.getElementById('incidents').innerText)")
        assert re.search(r"rank 1 on host\S* lost: killed by SIGKILL", chromium.text())
        picture(chromium, "web-job", tmp_path)
        chromium.show_on("phone", dark=True)
        chromium.check_layout()

        chromium.open(f"http://127.0.0.1:{port}/jobs/train/logs/1")
        chromium.wait("document.querySelector('pre.log') !== null")
        chromium.open(f"http://127.0.0.1:{port}/time")
        chromium.wait("document.body.innerText.includes('rank 1: killed by SIGKILL')")
        chromium.check_layout()

        # The link for other hosts logs in by itself.
        chromium.call("Page.navigate", url=shown_link(shown))
        chromium.wait("location.pathname == '/' && document.getElementById('health') !== null")
    finally:
        run.close()


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", ["wrapped"])
def test_the_pages_show_a_fault_a_move_and_a_slow_rank_at_any_width(
    tmp_path: Path, chromium: Browser, kind: str
) -> None:
    port = free_ports(4)[3]
    with (
        suite(tmp_path / "s", agents=3, env=page_of(port) | {"SEAMARK_AGENT_NODE": "gpu"}) as made,
        uneven_job(made, tmp_path / "j", f"{kind} --hub-token hf_abc", "--nnodes", "2") as job,
    ):
        job.wait_steps(30)
        (tmp_path / "j" / "raise").write_text(" ".join(map(str, range(80))))
        job.wait_steps(60)
        drained = job.nodes(1)[-1]
        made.command("drain", drained, "--reason", "a fan is replaced")
        wait_for("the move", lambda: job.nodes(1)[-1] != drained)
        job.wait_steps(len(job.nodes(0)) + 30)
        job.slow_down(1, 3.0)
        job.wait_steps(len(job.nodes(0)) + 20)
        pages = {
            f"/jobs/{kind}": "document.querySelector('.slow') && document.querySelectorAll('.chart > svg title')[1]",
            f"/nodes/{drained}": "document.getElementById('history').innerText.includes('a fan is replaced')",
            **dict.fromkeys(("/", "/nodes", "/time", f"/jobs/{kind}/logs"), "document.querySelector('table')"),
        }
        for path, is_complete in pages.items():
            for device in ("wide", "phone"):
                chromium.show_on(device)
                chromium.open(f"http://127.0.0.1:{port}{path}")
                chromium.wait(f"Boolean({is_complete})")
                picture(chromium, device + path.replace("/", "-"), tmp_path)
                chromium.check_layout()
                assert "hf_abc" not in chromium.text()


@pytest.mark.long
def test_each_of_one_and_of_200_jobs_says_what_a_fault_would_cost(tmp_path: Path, chromium: Browser) -> None:
    made = Suite(tmp_path / "s")
    port = free_ports(4)[3]  # the suite has chosen the first three
    made.env |= page_of(port) | {"SEAMARK_LIGHTHOUSE_BEAT_INTERVAL": "2"}

    def look(path: str, condition: str, name: str) -> None:
        for device in ("wide", "phone"):
            chromium.show_on(device)
            chromium.open(f"http://127.0.0.1:{port}{path}")
            chromium.wait(condition)
            picture(chromium, f"{device}-{name}", tmp_path)
            chromium.check_layout()

    try:
        made.command("up", "--roles", "lighthouse,coordinator,web")
        with mock_nodes(made, 25, each=1), DaemonClient(made.env["SEAMARK_COORDINATOR_ADDRESS"]) as operator:

            def submit(number: int, *arguments: str) -> None:
                spec = job_spec(f"job-{number}", argv=["tracked.py", *arguments], nproc_per_node=1)
                operator.ask(lambda n: SubmitJob(n, spec, spec.name), JobStatus, 30.0)

            lines = "document.getElementById('jobs').innerText.split('a failure now repeats').length - 1"
            submit(0)
            look("/", f"{lines} == 1 && document.body.innerText.includes('Everything works')", "1-job")
            look("/jobs/job-0", "document.querySelectorAll('#protection polyline').length == 3", "job")
            assert "A failure now repeats 1 step" in chromium.text()
            submit(1, "--no-room")
            for number in range(2, 200):
                submit(number)
            look("/", f"{lines} == 200 && document.body.innerText.includes('1 job needs a look')", "200-jobs")
            assert chromium.run("document.querySelector('#jobs tbody tr').id") == "job-job-1"
            assert "job job-1: it takes no snapshots" in chromium.run("document.getElementById('health').innerText")
            # A job that has lost its nodes would wait for their last save.
            made.end()
    finally:
        made.end()


def test_only_the_user_and_those_with_the_token_may_read(shown: Suite, port: int) -> None:
    def get(path: str, method: str = "GET", body: str | None = None, **headers: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20.0)
        connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
        answer = connection.getresponse()
        answer.text = answer.read().decode()  # type: ignore[attr-defined]
        connection.close()
        return answer

    own = get("/")
    assert own.status == 200
    assert "script-src 'self'" in own.headers["content-security-policy"]
    assert get("/", Host="evil.example").status == 421
    assert get("/", method="POST").status == 405
    assert get("/jobs/none").status == 404
    assert get("/none").status == 404
    assert get("/static/../main.py").status == 404

    other = get("/", X_Forwarded_For="10.0.0.7")
    assert (other.status, other.headers["location"]) == (303, "/login")
    link = shown_link(shown)
    token = link.partition("#")[2]
    assert get("/login", method="POST", body="token=wrong").status == 403
    logged_in = get("/login", method="POST", body=f"token={token}")
    cookie = logged_in.headers["set-cookie"]
    assert "HttpOnly" in cookie
    assert token not in cookie
    assert get("/", X_Forwarded_For="10.0.0.7", Cookie=cookie.partition(";")[0]).status == 200
    assert get("/", Host="10.0.0.7").status == 303, "a proxy may pass on the name alone"


def test_a_page_that_is_not_live_says_why(shown: Suite, port: int, chromium: Browser) -> None:
    others = [http.client.HTTPConnection("127.0.0.1", port, timeout=20.0) for _ in range(MOST)]
    for other in others:
        other.request("GET", "/nodes", headers={"accept": "text/event-stream"})
        assert other.getresponse().status == 200
    chromium.open(f"http://127.0.0.1:{port}/")
    chromium.wait("document.getElementById('connection').innerText.includes('64 pages are live already')")
    for other in others:
        other.close()
    chromium.wait("document.getElementById('connection').innerText == 'live'")
    assert all("503" in error for error in chromium.errors), chromium.errors
    chromium.errors.clear()


def test_an_open_page_goes_to_the_login_when_its_own_has_ended(shown: Suite, chromium: Browser) -> None:
    port = free_ports(1)[0]
    env = shown.env | {"SEAMARK_WEB_ADDRESS": str(port), "SEAMARK_WEB_TOKEN_FOR_ALL": "true"}
    command = [str(Path(sys.executable).with_name("seamark-web"))]
    link = subprocess.run([*command, "--link"], env=env, capture_output=True, text=True, check=True).stdout.strip()
    for is_first in (True, False):
        with subprocess.Popen(command, env=env) as page:
            try:
                if is_first:
                    wait_for("the page", lambda: accepts_connections(f"tcp://127.0.0.1:{port}"))
                    chromium.call("Page.navigate", url=link)
                    chromium.wait(
                        "location.pathname == '/' && document.getElementById('connection')?.innerText == 'live'"
                    )
                    chromium.call("Network.clearBrowserCookies")
                else:
                    chromium.wait("location.pathname == '/login'")
            finally:
                page.terminate()
    chromium.errors.clear()


def shown_link(made: Suite) -> str:
    """The address with the token."""
    command = [str(Path(sys.executable).with_name("seamark-web")), "--link"]
    return subprocess.run(command, env=made.env, capture_output=True, text=True, check=True).stdout.strip()


def test_the_suite_starts_without_its_page(tmp_path: Path, port: int, shown: Suite) -> None:
    """Another program has the port of the page."""
    with suite(tmp_path / "s", agents=1, env=page_of(port)) as second:
        assert second.healthy()
        assert wait_for("the end of the page", lambda: second.programs()["web"].ended)
        assert f"127.0.0.1:{port} can't be used" in second.logs()


@pytest.mark.long
@pytest.mark.alone
def test_the_pages_of_a_large_suite_cost_it_no_node_and_no_job(tmp_path: Path, chromium: Browser) -> None:
    """The load times are only printed: they depend on how much processor time the mock nodes leave to the browser."""
    count = 1_000
    jobs = 100
    made = Suite(tmp_path / "s")
    port = free_ports(4)[3]  # the suite has chosen the first three
    # The mock nodes beat every 2 s. A lighthouse that expects more beats shows them as silent.
    made.env |= page_of(port) | {"SEAMARK_LIGHTHOUSE_BEAT_INTERVAL": "2"}
    try:
        made.command("up", "--roles", "lighthouse,coordinator,web")
        with mock_nodes(made, count), DaemonClient(made.env["SEAMARK_COORDINATOR_ADDRESS"]) as operator:
            for number in range(jobs):
                spec = job_spec(f"job-{number}", min_nodes=10, max_nodes=10, nproc_per_node=8, max_restarts=0)
                operator.ask(lambda n, spec=spec: SubmitJob(n, spec, spec.name), JobStatus, 30.0)  # type: ignore[misc]

            def all_run() -> bool:
                known: list[dict[str, Any]] = made.status()["coordinator"]["jobs"]
                return [job["state"] for job in known] == ["RUNNING"] * jobs

            wait_for("the jobs to run", all_run, 60.0)
            for path, expected in (("/", f"job-{jobs - 1}"), ("/nodes", node_name(0)), ("/jobs/job-7", "job-7")):
                took = []
                for _ in range(5):
                    chromium.open(f"http://127.0.0.1:{port}{path}")
                    assert expected in chromium.text()
                    took.append(chromium.run("performance.getEntriesByType('navigation')[0].loadEventEnd"))
                print(f"{path}: loaded after {', '.join(f'{one:.0f}' for one in took)} ms")
            assert all_run()
            assert "a node is lost" not in (made.state / "log" / "coordinator.log").read_text()
    finally:
        made.end()
