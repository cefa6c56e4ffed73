"""The real clients of SwanLab and Comet (offline), and of ClearML with a stand-in for its server.

``scripts/test-frameworks.sh loggers`` installs them.
"""

import importlib.util
import json
import re
import secrets
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support.trials import KILLED, read, write

pytestmark = pytest.mark.timeout(400)
NOWHERE = "http://127.0.0.1:1"
OFFLINE = {
    "SWANLAB_MODE": "offline",
    "SWANLAB_API_HOST": NOWHERE,
    "COMET_START_ONLINE": "0",
    "COMET_URL_OVERRIDE": f"{NOWHERE}/clientlib/",
    "COMET_ERROR_TRACKING_ENABLE": "0",
    "COMET_DISABLE_AUTO_LOGGING": "1",
    # The details include what a cloud's metadata service says about the host.
    "COMET_AUTO_LOG_ENV_DETAILS": "0",
}


def ids_of_attempts(trial, home, script, package, set_up, step, variables):
    """Returns the values of ``run.id`` before and after a kill."""
    if not importlib.util.find_spec(package):
        pytest.skip(f"needs {package}")
    write(script, f"import {package}\n{set_up}\nprint('RUN', run.id, flush=True)", step=step)
    variables = variables | {"HOME": str(home), "TMPDIR": str(home)}
    codes = [trial(home, script, variables=variables, kill_at=moment) for moment in (13, 0)]
    assert codes == [KILLED, 0], read(home)
    return re.findall(r"^RUN (\w+)", read(home), re.MULTILINE)


@pytest.mark.parametrize(
    ("package", "set_up", "step", "runs"),
    [
        ("swanlab", "run = swanlab.init(project='p')", "swanlab.log({'total': total})", 1),
        ("swanlab", "run = swanlab.init(project='p', id=f'own{os.getpid()}')", "pass", 2),
        ("comet_ml", "run = comet_ml.start(project_name='p')", "run.log_metric('total', total)", 1),
    ],
    ids=["swanlab", "own id", "comet"],
)
def test_a_restart_continues_the_run_unless_the_user_names_one(trial, tmp_path, script, package, set_up, step, runs):
    ids = ids_of_attempts(trial, tmp_path, script, package, set_up, step, OFFLINE)
    assert (len(ids), len(set(ids))) == (2, runs)
    assert ("has not continued the run" in read(tmp_path)) == (runs > 1)


MOCK_AIM = """\
import os

class Run:
    def __init__(self, run_hash=None, *, repo=None, read_only=False, force_resume=False):
        if run_hash and (repo == "emptied" or not force_resume):
            raise RuntimeError("no such run, or it is locked")
        self.id = self.hash = run_hash or os.urandom(8).hex()
"""
"""Aim has no build for this Python."""


@pytest.mark.parametrize(("repository", "runs"), [("kept", 1), ("emptied", 2)])
def test_a_mock_of_aim_continues_its_run_or_begins_another(trial, tmp_path, script, monkeypatch, repository, runs):
    (tmp_path / "aim.py").write_text(MOCK_AIM)
    monkeypatch.syspath_prepend(tmp_path)
    ids = ids_of_attempts(trial, tmp_path, script, "aim", f"run = aim.Run(repo={repository!r})", "pass", {})
    assert (len(ids), len(set(ids))) == (2, runs)
    assert ("aim can't continue its run" in read(tmp_path)) == (runs > 1)


class ClearmlHandler(BaseHTTPRequestHandler):
    """Keeps the tasks and their events in its server."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        endpoint = self.path.rpartition("/")[2].partition("?")[0]
        meta = {"result_code": 200, "result_subcode": 0, "result_msg": "OK", "error_stack": "", "id": "1", "trx": "1"}
        meta["endpoint"] = {"name": endpoint, "requested_version": "2.23", "actual_version": "2.23"}
        requests = [json.loads(line) for line in body.splitlines() if line.strip()] or [{}]
        answer = json.dumps({"meta": meta, "data": self.answer(endpoint, requests)}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def do_POST(self):
        self.do_GET()

    def answer(self, endpoint, requests):
        tasks = self.server.tasks
        request = requests[0]
        self.server.calls.append(endpoint)
        match endpoint:
            case "auth.login":
                claims = {"exp": int(time.time()) + 10**6, "api_version": "2.23", "identity": {"user": "u"}}
                return {"token": importlib.import_module("jwt").encode(claims, "0" * 32)}
            case "projects.get_all":
                return {"projects": [{"id": "p", "name": "project"}]}
            case "projects.get_by_id":
                return {"project": {"id": "p", "name": "project"}}
            case "tasks.create":
                name = secrets.token_hex(16)
                empty = {"execution": {}, "output": {}, "models": {"input": [], "output": []}}
                tasks[name] = empty | request | {"id": name, "status": "in_progress"}
                return {"id": name}
            case "tasks.get_by_id":
                return {"task": tasks[request["task"]]}
            case "tasks.get_all":
                return {"tasks": [tasks[name] for name in request.get("id") or ()]}
            case "events.add_batch":
                self.server.events += requests
                return {"added": len(requests), "errors": 0}
        return {"updated": 1}

    def log_message(self, *_):
        pass


def test_clearml_continues_its_task_at_the_scripts_iterations(trial, tmp_path, script):
    # Without the repository, ClearML does not ask its makers for a newer release.
    set_up = "run = clearml.Task.init('project', 'task', auto_resource_monitoring=False, "
    set_up += "auto_connect_frameworks={'detect_repository': False})"
    step = "run.get_logger().report_scalar('total', 'total', total, 4 * epoch + step)"
    with ThreadingHTTPServer(("127.0.0.1", 0), ClearmlHandler) as server:
        vars(server).update(tasks={}, events=[], calls=[])
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hosts = ["CLEARML_API_HOST", "CLEARML_WEB_HOST", "CLEARML_FILES_HOST"]
        variables = dict.fromkeys(hosts, f"http://127.0.0.1:{server.server_port}")
        variables |= {"CLEARML_API_ACCESS_KEY": "0", "CLEARML_API_SECRET_KEY": "0"}
        try:
            ids = ids_of_attempts(trial, tmp_path, script, "clearml", set_up, step, variables)
        finally:
            server.shutdown()
    assert ids == [*server.tasks] * 2
    assert "tasks.reset" not in server.calls
    assert max(event["iter"] for event in server.events if event.get("metric") == "total") == 11
