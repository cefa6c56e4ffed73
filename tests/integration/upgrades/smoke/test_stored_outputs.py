"""The outputs that a release has stored in a bucket arrive on an empty machine."""

import shutil
from pathlib import Path

from support.buckets import seaweedfs, upload
from support.released import RELEASED
from support.standalone import standalone


def test_a_bucket_of_0_6_0_gives_back_the_log_and_the_files_of_its_run(tmp_path):
    stored = RELEASED / "0.6.0"
    script = Path(shutil.copy(stored / "logged.py", tmp_path))
    options = ("--nproc-per-node", "2", "--auto-resume", "--checkpoint-dir", "s3://bucket/x")
    prefix = ("env", "--chdir", str(tmp_path))
    with seaweedfs():
        upload(stored / "bucket-with-outputs", "x")
        with standalone(tmp_path, *options, script=script, arguments=(), prefix=prefix) as run:
            assert run.finish() == 0, run.text() + run.logs()
    assert "STEP 13" in run.logs()
    assert "STEP 12" not in run.logs()
    assert "RESULT 20 lines, 5 files, sum 6.113" in run.logs()
    rows = (tmp_path / "out/log.csv").read_text().splitlines()
    assert [int(row.split(",")[0]) for row in rows] == list(range(20))
