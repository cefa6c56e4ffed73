"""The recipes for schedulers retry the right exit codes, and SkyPilot's watches for the notice of its cloud."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from seamarkd import exit_codes
from seamarkd.config.loading import load
from support.checkout import ROOT


def recipe(name: str) -> list[Any]:
    return list(yaml.safe_load_all((ROOT / "examples/schedulers" / name).read_text()))


def test_pods_are_replaced_after_a_preemption_or_an_outage_and_not_after_an_error() -> None:
    (jobset,), (runtime, trainjob) = recipe("jobset.yaml"), recipe("trainjob.yaml")
    assert trainjob["spec"]["runtimeRef"] == {"name": runtime["metadata"]["name"], "kind": runtime["kind"]}
    _, indexed = recipe("indexed-job.yaml")
    jobsets = (jobset["spec"], runtime["spec"]["template"]["spec"])
    for job in (indexed["spec"], *(spec["replicatedJobs"][0]["template"]["spec"] for spec in jobsets)):
        rules = [rule for rule in job["podFailurePolicy"]["rules"] if "onExitCodes" in rule]
        assert {rule["action"]: rule["onExitCodes"]["values"] for rule in rules} == {
            "Ignore": [exit_codes.TERMINATED],
            "FailJob": [
                exit_codes.FAILED,
                exit_codes.ABORTED,
                exit_codes.USAGE,
                exit_codes.CONFIGURATION,
                exit_codes.INTERRUPTED,
            ],
        }
        assert job["template"]["spec"]["restartPolicy"] == "Never", "a failure policy needs that"
        assert "seamark/replace-if-lost" in job["template"]["metadata"]["labels"], "a failure policy needs that too"
        pod = job["template"]["spec"]
        assert {"name": "shm", "emptyDir": {"medium": "Memory"}} in pod["volumes"]
        assert {"name": "shm", "mountPath": "/dev/shm"} in pod["containers"][0]["volumeMounts"]
        # Only the plain Job runs on a real Kubernetes.
        for field in ("completionMode", "backoffLimit", "backoffLimitPerIndex", "maxFailedIndexes", "podFailurePolicy"):
            assert job.get(field) == indexed["spec"].get(field)


@pytest.mark.parametrize(("cloud", "source"), [("AWS", "aws"), ("GCP", "google"), ("Azure", "azure"), ("Lambda", "")])
def test_skypilot_names_the_notice_of_its_cloud(tmp_path: Path, cloud: str, source: str) -> None:
    (tmp_path / "seamark").write_text("#!/bin/sh\nenv | grep ^SEAMARK_\n")
    (tmp_path / "seamark").chmod(0o755)
    info = json.dumps({"cluster_name": "aws", "cloud": cloud, "region": "somewhere"})
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SKYPILOT_CLUSTER_INFO": info}
    done = subprocess.run(["bash", "-c", recipe("skypilot.yaml")[0]["run"]], env=env, capture_output=True, check=False)
    variables = dict(line.split("=") for line in done.stdout.decode().split())
    assert load(None, variables | {"XDG_RUNTIME_DIR": str(tmp_path)}, {}).agent.preemption_notice == source


@pytest.mark.parametrize("name", ["indexed-job.yaml", "jobset.yaml", "trainjob.yaml", "skypilot.yaml"])
def test_a_command_that_a_scheduler_repeats_skips_a_finished_run(name: str) -> None:
    (line,) = [
        each for each in (ROOT / "examples/schedulers" / name).read_text().splitlines() if "--checkpoint-dir" in each
    ]
    assert "--auto-resume" in line
    assert "--skip-if-finished" in line
