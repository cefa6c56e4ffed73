"""Migrates the incidents of the releases up to 0.7.0. All functions change their argument."""

from __future__ import annotations

from seamark._protocol import messages
from seamarkd.coordinator.storage.migrations import sentences
from seamarkd.coordinator.storage.migrations.sentences import Json


def upgrade_incidents(incidents: list[Json], *, has_failed: bool = False) -> None:
    """Gives the incidents of one job, oldest first, their outcomes, codes and places."""
    for incident in incidents:
        for failure in [*incident["failures"], *incident["consequences"]]:
            upgrade_failure(failure)
        if not incident.get("outcome"):
            incident["outcome"] = _outcome(incident, is_last_of_failed_job=has_failed and incident is incidents[-1])


def upgrade_failure(failure: Json) -> None:
    """Moves what the text of a failure's cause implies into fields."""
    cause = failure["cause"]
    text = cause.get("text", "")
    if not cause.get("code"):
        cause["code"] = sentences.code_of_cause(cause["kind"], text)
    if cause["kind"] == "joined" and failure["detector"] == "the coordinator":
        cause["kind"] = "restart"
    elif cause["kind"] == "exception":
        cause["text"] = sentences.without_step_count(text)
        cause["is_own"] = cause.get("is_own") or cause["text"] != text
    elif cause["kind"] in ("hang", "stuck") and "\n" in text:
        cause["text"], *lines = text.splitlines()
        failure["places"] = sentences.places_in(lines)
        failure["awaited"] = sentences.awaited_in(lines)


def _outcome(incident: Json, *, is_last_of_failed_job: bool) -> str:
    """Works out the outcome of an incident of a release up to 0.6.0, which has recorded none."""
    stamps = incident["stamps"].values()
    has_resumed = any(own.get("first_step", -1) >= 0 or own.get("state_source") for own in stamps)
    if is_last_of_failed_job and not has_resumed:
        return messages.ENDED_THE_JOB
    failures = incident["failures"]
    if incident["next_iteration"] >= 0:
        lost = {failure["member"] for failure in failures if failure["kind"] == "lost" and failure["rank"] >= 0}
        if not lost:
            return messages.REPAIRED
        members = {member["member"] for member in incident["members"]}
        return messages.REPLACED if lost <= members else messages.CONTINUED_WITHOUT
    is_replaced = any(failure["member"] in incident["started"] for failure in failures)
    # Incidents of release 0.3.0 don't name their generation.
    if incident.get("ended_generation", -1) >= 0 or (stamps and not is_replaced):
        return messages.ALL_RESTARTED
    return messages.REPLACED if is_replaced else messages.UNDECIDED
