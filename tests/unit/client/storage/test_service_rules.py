"""The rules for a bucket's address, keys and timeouts."""

import pytest

from seamark._objects.credentials import FIRST_ACCESS, access_to, environment_for
from seamark._objects.services import for_azure, virtual_host
from seamark._objects.transfers import upload_timeout


@pytest.mark.parametrize(
    ("waited", "patience", "usual", "seconds"),
    [
        (0, 120, 1, 30),
        (5, 120, 1, 30),
        (30.2, 120, 1, 60),
        (90.5, 120, 1, 600),
        (0, 120, 15, 60),
        (0, 120, 100, 600),
        (0, 15, 0, 600),
    ],
)
def test_an_upload_gets_short_tries_only_if_a_long_one_can_follow(waited, patience, usual, seconds):
    assert upload_timeout(waited, patience, usual) == seconds


@pytest.mark.parametrize(
    ("endpoint", "name", "host"),
    [
        ("https://store.example:9000/", "models", "https://models.store.example:9000"),
        ("https://store.example", "my.models", ""),
        ("http://10.0.0.1:9000", "models", ""),
        ("http://[fd00::1]", "models", ""),
        ("", "models", ""),
    ],
)
def test_only_a_name_can_have_the_bucket_in_front(endpoint, name, host):
    assert virtual_host(endpoint, name) == host


@pytest.mark.parametrize(
    ("more", "variables", "endpoint"),
    [
        ("EndpointSuffix=core.chinacloudapi.cn;", {}, "https://lab.blob.core.chinacloudapi.cn"),
        ("EndpointSuffix=core.windows.net;BlobEndpoint=https://own", {}, "https://own"),
        ("EndpointSuffix=core.windows.net", {"AZURE_STORAGE_ENDPOINT": "https://own"}, None),
        ("", {}, None),
    ],
)
def test_a_connection_string_names_its_cloud(more, variables, endpoint):
    found = for_azure({"AZURE_STORAGE_CONNECTION_STRING": f"AccountName=lab;AccountKey=a2V5==;{more}", **variables})
    assert (found["account_key"], found["endpoint"]) == ("a2V5==", endpoint)


def test_keys_that_a_script_sets_later_reach_neither_its_ranks_nor_the_emergency_checkpoint():
    command = {"SEAMARK_JOB": "job", "AWS_PROFILE": "lab"}
    rank = dict(command)
    assert environment_for("s3://models", rank) == command
    rank["AWS_ACCESS_KEY_ID"] = "for the data"
    assert environment_for("s3://models", dict(rank)) == command
    assert environment_for("s3://models", command | access_to("s3://models/run", rank)) == command


def test_keys_that_a_script_sets_first_replace_those_of_the_command():
    command, script = {"AWS_SESSION_TOKEN": "old"}, {"AWS_PROFILE": "lab"}
    assert environment_for("s3://models", command | access_to("s3://models/run", script)) == script
    assert FIRST_ACCESS not in script, "outside of a job, the environment stays as it is"
