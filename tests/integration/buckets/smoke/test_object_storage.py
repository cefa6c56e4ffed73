"""Checkpoints in a directory and in S3, and what a bucket does when its service fails or jobs race."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from seamark._base.exceptions import RestartAbort
from seamark._objects.archive import FEW_PARTS, JOBS, Archive, TakenOver
from seamark._objects.bucket import Bucket
from seamark._objects.locations import check_access
from seamark._objects.store import StoreError
from seamark._storage.disk.object_directory import open_directory
from support.buckets import KEY, SECRET, configured
from support.state_directories import Suite, cut_off, new_job, state_at, steps


class TestInDirectory(Suite):
    @pytest.fixture
    def location(self, tmp_path):
        return str(tmp_path)


class TestInBucket(Suite):
    @pytest.fixture
    def location(self, bucket):
        return bucket


@pytest.mark.parametrize("status", [503, 0])
def test_a_request_is_repeated(s3, bucket, status):
    answers = itertools.cycle([status, None, None])
    s3.fault = lambda *_: next(answers)
    assert new_job(bucket, 1).read(dict).step == 1


@pytest.mark.parametrize("part", ["list-type", ".json", "/000000"])
def test_a_failed_read_is_never_taken_for_a_missing_checkpoint(s3, bucket, part):
    storage = new_job(bucket, 1, 2)
    s3.fault = lambda method, path: 403 if part in path else None
    with pytest.raises(StoreError, match="403.*Check the credentials") as error:
        storage.read(dict)
    assert KEY not in str(error.value)


def test_a_job_does_not_begin_without_the_right_to_write_or_without_a_bucket(s3, bucket):
    with pytest.raises(RestartAbort, match="Create the bucket"):
        new_job("s3://missing/run")
    s3.fault = lambda method, path: 403 if method == "PUT" else None
    with pytest.raises(RestartAbort, match="can't write objects"):
        new_job(bucket)


def test_a_run_whose_checkpoints_are_all_damaged_does_not_begin_again(bucket):
    new_job(bucket, 1)
    cut_off(bucket, 1)
    with pytest.raises(RestartAbort, match="are damaged"):
        new_job(bucket).read(dict)


def test_a_job_that_is_overtaken_just_before_its_manifest_neither_publishes_nor_deletes(s3, bucket):
    older = new_job(bucket, 1, kept=1)

    def take_over(method, path):
        if method == "PUT" and "step_" in path and path.endswith(".json"):
            own = JOBS[bucket]
            new_job(bucket)
            JOBS[bucket] = own

    s3.fault = take_over
    for step in (2, 3):
        assert "has taken over" in older.write(step, state_at(step))
    assert steps(bucket) == [1]


def test_the_writers_of_many_parts_list_nothing_and_still_notice_a_newer_job(s3, bucket):
    new_job(bucket)
    new_job(bucket, 1, kept=1)
    archive, parts, paths = Archive(open_directory(bucket).store), FEW_PARTS + 1, []
    s3.fault = lambda _, path: paths.append(path)
    uploads = [archive.new_upload("step", 2, "a", f"rank-{rank}-share", parts) for rank in range(parts)]
    for upload in uploads:
        archive.publish(upload, b"header", [b"data"], kept=1)
    assert not [path for path in paths if "list-type" in path]
    assert {each.step for each in archive.published()} == {1, 2}
    archive.tidy(uploads[0], kept=1)
    assert set(archive.published()) == set(uploads)
    own = JOBS[bucket]
    new_job(bucket)
    JOBS[bucket] = own
    with pytest.raises(TakenOver):
        archive.publish(uploads[0]._replace(step=3), b"header", [b"data"], kept=1)


def test_each_of_racing_jobs_gets_its_own_number(bucket):
    JOBS[bucket] = "a job"
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda _: Archive(Bucket(bucket)).take_over(), range(2)))
    assert Archive(Bucket(bucket)).check_owner() == 2


def test_a_profile_has_the_keys_and_the_endpoint(bucket, tmp_path):
    keys = f"aws_access_key_id={KEY}\naws_secret_access_key={SECRET}\nendpoint_url={os.environ['AWS_ENDPOINT_URL']}"
    (config := tmp_path / "config").write_text(f"[profile lab]\nregion=us-east-1\n{keys}\n")
    with configured(AWS_CONFIG_FILE=str(config), AWS_PROFILE="lab"):
        new_job(bucket, 1)
    assert steps(bucket) == [1]


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_process_reaches_the_bucket(bucket):
    check_access(store := Bucket(bucket))
    if not (child := os.fork()):
        try:
            store.put("child", b"here")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert store.get("child") == b"here"
