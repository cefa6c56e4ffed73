"""The rules of object storage and of the export that need no server."""

import json
import types
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from seamark._checkpoint_files.marks import CheckpointError
from seamark._objects.credentials import without_secrets
from seamark._objects.locations import problem_with
from seamark._objects.mount import driver_of
from seamark._objects.outages import diagnose
from seamark._objects.saves import Upload, superseded
from seamark._storage.export import SavedModel
from seamark._storage.export_plan import plan_export


def upload(step, part, attempt="a"):
    return Upload("step", step, attempt, f"shard-{part}", 2, 1, "0" * 16)


def test_only_the_part_that_completes_a_save_supersedes_anything():
    old, others = {upload(1, 0), upload(1, 1)}, {upload(2, 0), upload(2, 1, "b")}
    assert superseded(old | others, old | others, upload(2, 0), 1, ()) == set()
    files = old | others | {upload(2, 1)}
    assert superseded(files, files | {upload(3, 0)}, upload(2, 1), 1, ()) == old
    assert superseded(files, files, upload(2, 1), 1, {1}) == set()


@pytest.mark.parametrize(
    ("path", "driver"), [("/a b/run", "rclone"), ("/a b/disk/x", ""), ("/s3", "mountpoint-s3"), ("/s3x", "")]
)
def test_the_innermost_mount_counts(path, driver):
    mounts = (
        "/dev/a / ext4 rw\nb: /a\\040b fuse.rclone rw\n/rclone /a\\040b/disk fuse.sshfs rw\nmountpoint-s3 /s3 fuse rw"
    )
    assert driver_of(path, mounts) == driver


def test_no_message_has_a_secret():
    text = "GET http://host/a?sig=hidden with topsecret: <Error><Code>Denied</Code><Key>id</Key>"
    assert without_secrets(text, {"AWS_SESSION_TOKEN": "topsecret"}) == "GET http://host/a with *** (Denied)"
    assert problem_with("s3://me:hidden@bucket/run").startswith("write the URL as s3://BUCKET/FOLDER")


def test_a_missing_extra_gives_the_line_to_install(monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    assert "pip install obstore" in problem_with("gs://bucket/run")


def saved_model(*pieces, **more):
    states = [{"m": {"w": piece}, "m offsets": {"w": [at]}, "m buffers": {}, **more} for at, piece in pieces]
    return SavedModel(types.SimpleNamespace(states=states, reading=nullcontext), "m")


@pytest.mark.parametrize(("offset", "why"), [(0, "different values of w"), (3, "have 4 elements")])
def test_an_export_refuses_shards_that_do_not_fit(offset, why):
    with pytest.raises(CheckpointError, match=why):
        saved_model((0, torch.zeros(2)), (offset, torch.ones(2))).joined("w", lambda weight: torch.empty(weight.shape))


def test_an_export_has_float8_weights_and_leaves_out_quantized_ones():
    def exported(is_trained):
        table = {
            "w": torch.ones(2),
            "w..scale": torch.ones(()),
            "base..codes": torch.ones(2),
            "base..scale": torch.ones(1),
        }
        facts = {"models": {"m": {"quantized": {"base": is_trained}}}}
        return saved_model((0, None), m=table, **{" objects": json.dumps(facts)})

    model = exported(is_trained=False)
    assert list(model.weights) == ["w"]
    assert "lacks 1 frozen" in str(plan_export(model.outline, Path("model"), 100).warnings)
    with pytest.raises(CheckpointError, match="base is quantized"):
        exported(is_trained=True)


def test_an_export_says_that_frozen_weights_are_missing():
    model = saved_model((0, torch.ones(2)), **{" unchanged": {"m": {"base": 1}}})
    assert "lacks 1 frozen" in str(plan_export(model.outline, Path("model"), 100).warnings)


@pytest.mark.parametrize(
    ("details", "cause"),
    [
        ('ConnectError("dns error", Custom {})', "the host name can't be resolved"),
        ("Os { code: 113, kind: HostUnreachable }", "there is no route to the host"),
        ("something new", "HTTP error: error sending request"),
    ],
)
def test_a_request_that_was_not_sent_is_an_outage_with_the_cause_from_the_debug_output(details, cause):
    text = "Generic S3 error: Error performing GET https://store/b/k?sig=1 in 4ms - HTTP error: error sending request"
    found = diagnose(Exception(f"{text}\n\nDebug source:\n{details}"), {})
    assert (found.cause, found.is_retried, found.is_outage) == (f"https://store: {cause}", True, True)
    assert "the bucket is unreachable" in found.message(120.0), "other releases look for this text"
