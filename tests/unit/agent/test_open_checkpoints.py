"""A restart waits for a checkpoint that is being written, and for no other file."""

import asyncio
import os

from seamarkd.agent.host import open_checkpoints
from seamarkd.agent.host.open_checkpoints import being_written, wait_for_checkpoints


def test_only_a_checkpoint_that_is_open_for_writing_counts(tmp_path):
    (tmp_path / "base.pt").touch()
    with open(tmp_path / "last.pt.tmp", "wb"), open(tmp_path / "log.txt", "w"), open(tmp_path / "base.pt"):
        found = {path for path, _ in being_written([os.getpid()]) if path.startswith(str(tmp_path))}
    assert found == {f"{tmp_path}/last.pt.tmp"}


def test_the_wait_ends_with_the_file_or_with_its_bound(tmp_path, monkeypatch):
    async def wait(file, closes):
        if closes:
            asyncio.get_running_loop().call_soon(file.close)
        await wait_for_checkpoints([os.getpid()])
        return file.closed

    monkeypatch.setattr(open_checkpoints, "TIME_TO_FINISH_FILES", 0.5)
    for closes in (True, False):
        with open(tmp_path / "last.pt", "wb") as file:
            assert asyncio.run(wait(file, closes)) == closes
