"""The settings of a standalone job, and what is true of it if its command was killed."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import OTHER_END, StoreAddress
from seamarkd.common.jobs import ENDED
from seamarkd.config.loading import host_watch_settings
from seamarkd.config.settings import SettingsError
from seamarkd.coordinator.model.jobs.record import KILLED, JobRecord, over
from seamarkd.standalone_jobs import run_directory_of
from support.job_specs import job_spec

SPEC = job_spec(max_restarts=0)
RECORD = JobRecord(SPEC, "RUNNING", 0, 3, 3, 1, "", [], StoreAddress("h", 1, "i"), "h", 2, [])


@pytest.mark.parametrize("state", ["PENDING", "STARTING", "RUNNING", "RESTARTING", "STOPPING"])
def test_a_standalone_job_without_its_coordinator_has_failed(state: str) -> None:
    left = replace(RECORD, state=state)  # type: ignore[arg-type]
    assert over(left, 7.0) == replace(left, state="FAILED", result=KILLED, end_code=OTHER_END, ended_at=7.0)


@pytest.mark.parametrize("state", sorted(ENDED))
def test_a_job_that_had_ended_keeps_its_result(state: str) -> None:
    ended = replace(RECORD, state=state, result="so it was", ended_at=3.0)  # type: ignore[arg-type]
    assert over(ended, 7.0) == ended


@pytest.mark.parametrize(
    ("text", "directory"),
    [
        ("ipc:///run/seamark/ab12/coordinator", Path("/run/seamark/ab12")),
        ("ipc:///run/seamark/ab", None),
        ("", None),
        (None, None),
    ],
)
def test_the_run_directory_is_read_from_a_complete_address_file(
    tmp_path: Path, text: str | None, directory: Path | None
) -> None:
    address = tmp_path / "coordinator.address"
    if text is not None:
        address.write_text(text)
    assert run_directory_of(address) == directory


def test_only_mistakes_in_its_own_settings_prevent_a_standalone_job(tmp_path: Path) -> None:
    file, warnings = tmp_path / "seamark.toml", []
    file.write_text('[agent]\nhealth_checks = ["shm"]\nslots = -1\n[wab]\n')
    agent = host_watch_settings(file, {}, warnings.append)
    assert (agent.health_checks, agent.preemption_notice, len(warnings)) == (["shm"], "", 1)
    with pytest.raises(SettingsError, match="health_timeout"):
        host_watch_settings(file, {"SEAMARK_AGENT_HEALTH_TIMEOUT": "soon"}, warnings.append)
