"""Migrates the jobs of the releases up to 0.7.0, so that one that is queued or kept can start."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress

from seamarkd.common.jobs import ENDED, FAILED_STATES
from seamarkd.coordinator.storage.migrations import sentences
from seamarkd.coordinator.storage.migrations.incidents import upgrade_failure, upgrade_incidents
from seamarkd.coordinator.storage.migrations.sentences import Json

MODULES = {
    "seamark.inprocess.plain_loops": "seamark._worker.calls.unwrapped_loops",
    "seamark.program": "seamark._program",
    "seamark.tracking.tracked": "seamark._tracking.tracked",
    "seamark.verifying": "seamark._verifying",
}
"""Today's names of the modules that a job preloads or runs."""
DELETED_VARIABLES = ("SEAMARK_COPY_CHANGED_FILES", "SEAMARK_CTRL_C", "SEAMARK_SAVE_WHILE_WAITING")


def upgraded_job(record: bytes, incident_records: Iterable[bytes]) -> tuple[bytes, dict[int, bytes]]:
    """Returns the record of a job, and those of its incidents by their numbers.

    The incidents come oldest first. A damaged job is returned as it is, and a damaged incident is left out, so that
    the reader reports them.
    """
    try:
        job = json.loads(record)
    except ValueError:
        return record, {}
    incidents = []
    for incident_record in incident_records:
        with suppress(ValueError):
            incidents.append(json.loads(incident_record))
    # Release 0.7.0 kept the outcomes in the job, because 0.1.0 refused the field in an incident.
    outcomes = job.pop("incident_outcomes", {})
    for incident in incidents:
        incident.setdefault("outcome", outcomes.get(str(incident["number"]), ""))
    upgrade_incidents(incidents, has_failed=job["state"] in FAILED_STATES)
    if job.get("interruption"):
        upgrade_failure(job["interruption"])
    _add_codes(job)
    _upgrade_spec(job["spec"], has_ended=job["state"] in ENDED)
    return json.dumps(job).encode(), {incident["number"]: json.dumps(incident).encode() for incident in incidents}


def _add_codes(job: Json) -> None:
    result = job["result"]
    if not job.pop("has_codes", False):
        job["coded_notes"] = sentences.coded_notes(job.get("notes", []))
        job["has_ended_unseen"] = sentences.has_ended_unseen(result)
        if sentences.is_about_firewall(job.get("notice", "")):
            job["firewall_notice"] = job["notice"]
    if result and not job.get("end_code"):
        state = job["state"] if job["state"] in ENDED else job.get("outcome", "FAILED")
        job["end_code"] = sentences.code_of_end(state, result)
        job["end_options"] = sentences.options_of_end(state, result)


def _upgrade_spec(spec: Json, *, has_ended: bool) -> None:
    spec["preload"] = [MODULES.get(name, name) for name in spec.get("preload", [])]
    if spec["module"]:
        spec["argv"][0] = MODULES.get(spec["argv"][0], spec["argv"][0])
    if has_ended:
        # Release 0.1.0 kept the environment, which may have secrets.
        spec["env"] = {}
    _upgrade_environment(spec["env"])


def _upgrade_environment(env: dict[str, str]) -> None:
    """Replaces each deleted setting by those that have its effect today. ``seamark run`` has unified the spellings."""
    for name in DELETED_VARIABLES:
        env.pop(name, None)
    if env.pop("SEAMARK_PLAIN_SAVE_AT_SIGTERM", "") == "1":
        env.setdefault("SEAMARK_PLAIN_CHECKPOINTS", "1")
    idle_timeout = env.pop("SEAMARK_IDLE_TIMEOUT", "")
    if idle_timeout:
        env.setdefault("SEAMARK_DEADLOCK_TIMEOUT", idle_timeout)
        env.setdefault("SEAMARK_WAIT_TIMEOUT", idle_timeout)
    if idle_timeout == "none":
        env["SEAMARK_STEP_TIMEOUT"] = "none"
