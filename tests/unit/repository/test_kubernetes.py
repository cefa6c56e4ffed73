"""The manifests in conf/kubernetes/ are valid for Kubernetes, and their settings for Seamark."""

from __future__ import annotations

import configparser
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest

from seamarkd.common.worker_exits import PREEMPTION_GRACE
from seamarkd.config.loading import load
from support.pods import MANIFESTS, manifest, manifests

RELEASES = ("1.31", "1.37")
"""The oldest release that knows all fields, and the latest one."""
RESOURCES = [resource for resource in manifests() if resource["kind"] != "Kustomization"]


def name_of(resource: dict[str, Any]) -> str:
    return f"{resource['kind']}-{resource['metadata']['name']}"


def pod_of(resource: dict[str, Any]) -> dict[str, Any]:
    return dict(resource["spec"]["template"]["spec"])


PODS = [resource for resource in RESOURCES if "template" in resource.get("spec", {})]


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("resource", RESOURCES, ids=name_of)
def test_a_manifest_is_valid(resource: dict[str, Any], release: str) -> None:
    # The library falls back to an older schema if it lacks this one, and returns the release that it used.
    assert kubernetes_validate.validate(resource, release, strict=True) == release


def test_the_schemas_refuse_a_wrong_manifest() -> None:
    wrong = {**manifest("Service", "seamark"), "spec": {"clusterIp": "None"}}
    with pytest.raises(kubernetes_validate.ValidationError, match="clusterIp"):
        kubernetes_validate.validate(wrong, RELEASES[0], strict=True)


def test_the_kustomization_has_every_resource_but_the_job() -> None:
    (kustomization,) = (resource for resource in manifests() if resource["kind"] == "Kustomization")
    files = {file.name for file in MANIFESTS.glob("*.yaml")}
    assert set(kustomization["resources"]) == files - {"kustomization.yaml", "job.yaml"}
    (image,) = kustomization["images"]
    containers = [container for pod in map(pod_of, PODS) for container in pod["initContainers"] + pod["containers"]]
    assert {container["image"] for container in containers} == {f"{image['name']}:{image['newTag']}"}


def test_the_daemons_accept_the_settings(tmp_path: Path) -> None:
    file = tmp_path / "seamark.toml"
    file.write_text(manifest("ConfigMap", "seamark")["data"]["seamark.toml"])
    settings = load(file, {"SEAMARK_AGENT_HOST": "10.1.2.3"}, {})
    service = manifest("Service", "seamark")
    ports = {port["name"]: f"tcp://seamark-head-0.seamark:{port['port']}" for port in service["spec"]["ports"]}
    assert ports == {
        "lighthouse": settings.lighthouse.address,
        "events": settings.lighthouse.events,
        "coordinator": settings.coordinator.address,
    }


@pytest.mark.parametrize("resource", PODS, ids=name_of)
def test_the_grace_period_of_a_pod_is_long_enough_for_the_ranks_to_save(resource: dict[str, Any]) -> None:
    """supervisord gives each daemon this time, and they need most of it one after the other only if one hangs."""
    programs = configparser.RawConfigParser()
    programs.read(MANIFESTS.parent / "programs/agent.conf")
    stop = programs.getint("program:agent", "stopwaitsecs")
    assert PREEMPTION_GRACE < stop < pod_of(resource)["terminationGracePeriodSeconds"]
