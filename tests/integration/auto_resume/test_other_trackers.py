"""The real clients of SwanLab, Comet, ClearML and Aim, offline or with a stand-in for their server.

``scripts/test-frameworks.sh loggers`` installs them.
"""

import contextlib
import importlib.util
import json
import os
import re
import secrets
import subprocess
import sys
import threading
import time
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support.quiet_trackers import NOWHERE, QUIET_TRACKERS
from support.trials import KILLED, read, write

pytestmark = pytest.mark.timeout(400)
SWANLAB = "run = swanlab.init(project='p')"
FAILURE = "assert (epoch, step) != (1, 2) or 'NODE_FAILS' not in os.environ"


def ids_of_attempts(trial, home, script, package, set_up, step, variables=(), *, kill_at=13, top="pass"):
    """Returns the values of ``run.id`` before and after a kill. Without ``kill_at``, the script has to fail itself."""
    if not importlib.util.find_spec(package):
        pytest.skip(f"needs {package}")
    write(script, f"import {package}\n{set_up}\nprint('RUN', run.id, flush=True)", top=top, step=step)
    variables = QUIET_TRACKERS | dict(variables) | {"HOME": str(home), "TMPDIR": str(home)}
    assert trial(home, script, variables=variables | {"NODE_FAILS": "1"}, kill_at=kill_at) in (KILLED, 1), read(home)
    assert trial(home, script, variables=variables) == 0, read(home)
    return re.findall(r"^RUN (\S+)", read(home), re.MULTILINE)


@pytest.mark.parametrize(
    ("package", "set_up", "step", "runs"),
    [
        ("swanlab", SWANLAB, "swanlab.log({'total': total})", 1),
        ("swanlab", "run = swanlab.init(project='p', id=f'own{os.getpid()}')", "pass", 2),
        ("comet_ml", "run = comet_ml.start(project_name='p')", "run.log_metric('total', total)", 1),
    ],
    ids=["swanlab", "own id", "comet"],
)
def test_a_restart_continues_the_run_unless_the_user_names_one(trial, tmp_path, script, package, set_up, step, runs):
    ids = ids_of_attempts(trial, tmp_path, script, package, set_up, step)
    assert (len(ids), len(set(ids))) == (2, runs)
    assert ("has not continued the run" in read(tmp_path)) == (runs > 1)


def test_a_kill_before_the_first_snapshot_keeps_the_run(trial, tmp_path, script):
    first, second = ids_of_attempts(trial, tmp_path, script, "swanlab", SWANLAB, "pass", kill_at=1)
    assert first == second


def test_swanlab_gets_points_without_a_step_at_those_of_an_undisturbed_run(trial, tmp_path, script):
    set_up = f"{SWANLAB}\nswanlab.log({{'count': -1}})"
    # SwanLab has no flush, so the first attempt ends by an exception.
    step = f"swanlab.log({{'count': 4 * epoch + step}}); {FAILURE}"
    ids_of_attempts(trial, tmp_path, script, "swanlab", set_up, step, kill_at=0)
    points = set(json.loads(output_of(READ_SWANLAB, tmp_path)))
    assert points == {f"{count + 1}: {count}" for count in range(-1, 12)}


READ_SWANLAB = """\
import glob, json
from swanlab.proto.swanlab.record.v1.record_pb2 import Record
from swanlab.sdk.internal.core_python.store import DataStoreReader

points = []
for path in glob.glob("swanlog/run-*/*.swanlab"):
    reader = DataStoreReader()
    reader.open(path)
    scalars = [Record.FromString(data).scalar for data in iter(reader.scan, None)]
    points += [f"{each.step}: {each.value.number:g}" for each in scalars if each.key == "count"]
print(json.dumps(points))
"""
READ_AIM = """\
import aim, json, sys

run = aim.Run(sys.argv[1], repo=".", force_resume=True, system_tracking_interval=None)
curves = {each.name: [[step, values[0]] for step, values in sorted(each.data.items())] for each in run.metrics()}
print(json.dumps(curves))
"""


def output_of(code, home, *arguments):
    """Reads a tracker's files in another process, because its import changes that."""
    variables = os.environ | QUIET_TRACKERS | {"HOME": str(home), "TMPDIR": str(home)}
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.check_output(command, cwd=home, env=variables, text=True).splitlines()[-1]


def test_aim_has_each_point_once(trial, tmp_path, script):
    set_up = "run = aim.Run(system_tracking_interval=None); run.id = run.hash\nrun.track(8, 'size')"
    step = "run.track({'count': 4 * epoch + step}, context={'of': 'train'}); run.track(step, 'given', 4 * epoch + step)"
    step += "; (epoch, step) == (1, 2) and 'NODE_FAILS' in os.environ and os.kill(os.getpid(), 9)"
    first, second = ids_of_attempts(
        trial, tmp_path, script, "aim", set_up, step, kill_at=0, top="run.track(epoch, 'top')"
    )
    assert first == second
    expected = {"size": [8], "top": [0, 1, 2], "count": [*range(12)], "given": [*range(4)] * 3}
    curves = json.loads(output_of(READ_AIM, tmp_path, first))
    assert curves == {name: list(map(list, enumerate(values))) for name, values in expected.items()}


def test_a_run_that_aim_has_lost_is_followed_by_another(trial, tmp_path, script):
    set_up = "run = aim.Run(repo=os.environ.get('NODE_FAILS', 'other'), system_tracking_interval=None)"
    first, second = ids_of_attempts(trial, tmp_path, script, "aim", f"{set_up}\nrun.id = run.hash", "pass")
    assert first != second
    assert "aim can't continue its run" in read(tmp_path)


@contextlib.contextmanager
def serving(handler, **attributes):
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        vars(server).update(attributes, url=f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


class JsonHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        answer = json.dumps(self.answer_to(self.rfile.read(int(self.headers["Content-Length"] or 0)))).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


class CometHandler(JsonHandler):
    """Keeps the requests that open an experiment in its server."""

    def answer_to(self, body):
        if self.path.endswith("/add/run"):
            self.server.opened.append(json.loads(body))
        return {"runId": "r", "project_id": "p", "version": "4.0.0", "is_alive_beat_duration_millis": 10000}


def test_an_experiment_of_comet_is_opened_again_at_its_server(trial, tmp_path, script):
    set_up = "run = comet_ml.Experiment('0', 'p', log_env_details=False, auto_log_co2=False)"
    with serving(CometHandler, opened=[]) as server:
        variables = {"COMET_URL_OVERRIDE": f"{server.url}/clientlib/"}
        ids = ids_of_attempts(trial, tmp_path, script, "comet_ml", set_up, "run.log_metric('total', total)", variables)
    opened = [(request["experimentKey"], request["getOrCreateEnabled"]) for request in server.opened]
    assert opened == [(ids[0], False), (ids[0], True)]
    assert "has not continued the run" not in read(tmp_path)


class ClearmlHandler(JsonHandler):
    """Keeps the tasks and their events in its server."""

    def answer_to(self, body):
        endpoint = self.path.rpartition("/")[2].partition("?")[0]
        meta = {"result_code": 200, "result_subcode": 0, "result_msg": "OK", "error_stack": "", "id": "1", "trx": "1"}
        meta["endpoint"] = {"name": endpoint, "requested_version": "2.23", "actual_version": "2.23"}
        requests = [json.loads(line) for line in body.splitlines() if line.strip()] or [{}]
        return {"meta": meta, "data": self.answer(endpoint, requests)}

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


# Without the repository, ClearML does not ask its makers for a newer release.
CLEARML = """\
run = clearml.Task.init(
    "project", "task", auto_resource_monitoring=False, auto_connect_frameworks={"detect_repository": False}
)"""
CLEARML_POINT = "run.get_logger().report_scalar('total', 'total', total, 4 * epoch + step)"
CLEARML_HOSTS = ["CLEARML_API_HOST", "CLEARML_WEB_HOST", "CLEARML_FILES_HOST"]


def test_clearml_continues_its_task_at_the_scripts_iterations(trial, tmp_path, script):
    with serving(ClearmlHandler, tasks={}, events=[], calls=[]) as server:
        variables = dict.fromkeys(CLEARML_HOSTS, server.url)
        variables |= {"CLEARML_API_ACCESS_KEY": "0", "CLEARML_API_SECRET_KEY": "0"}
        ids = ids_of_attempts(trial, tmp_path, script, "clearml", CLEARML, CLEARML_POINT, variables)
    assert ids == [*server.tasks] * 2
    assert "tasks.reset" not in server.calls
    assert max(event["iter"] for event in server.events if event.get("metric") == "total") == 11


def test_clearml_continues_an_offline_task(trial, tmp_path, script):
    variables = dict.fromkeys(CLEARML_HOSTS, NOWHERE) | {"CLEARML_OFFLINE_MODE": "1"}
    step = f"{CLEARML_POINT}; {FAILURE}"
    first, second = ids_of_attempts(trial, tmp_path, script, "clearml", CLEARML, step, variables, kill_at=0)
    assert first == second, read(tmp_path)
    (archive,) = tmp_path.rglob(f"{first}.zip")
    batches = map(json.loads, zipfile.Path(archive, "metrics.jsonl").read_text().splitlines())
    assert {event["iter"] for batch in batches for event in batch} == set(range(12))
