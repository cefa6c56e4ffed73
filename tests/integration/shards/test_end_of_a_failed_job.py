"""A job with a failed shard ends with the failure of that shard, whatever has failed after it."""

from __future__ import annotations

from pathlib import Path

from support.standalone import standalone

SCRIPT = """
import os
import seamark


@seamark.Wrapper()
def infer():
    for shard in seamark.shards("data", size=1, shard_size=1):
        raise TimeoutError("the shard's own error")
    if not os.path.exists(os.environ["MARK"]):
        os.mkdir(os.environ["MARK"])
        print("a harmless last word", flush=True)
        os._exit(5)


infer()
"""


def test_the_last_lines_have_the_exception_of_the_shard_and_not_a_later_exit(tmp_path: Path) -> None:
    (script := tmp_path / "infer.py").write_text(SCRIPT)
    options = "--preload", "none", "--env", f"MARK={tmp_path / 'mark'}"
    with standalone(tmp_path, *options, script=script) as run:
        assert run.finish() == 1, run.text()
        text = run.text()
        outcomes = [one["outcome"] for one in run.incidents()]
    assert "TimeoutError: the shard's own error" in text.partition("last lines of")[2]
    assert "harmless" not in text
    assert outcomes[-1] == "replaced"
    assert set(outcomes[:-1]) == {"repaired in process"}
