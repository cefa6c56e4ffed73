"""Sets up the choice ``cut_save``, with which a machine vanishes at one write of a checkpoint."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from recipes import cut_writes
from recipes.choices import Recipe
from recipes.records import records
from recipes.runners import set_variables
from support.buckets import Proxy


@contextmanager
def cutting(home: Path, recipe: Recipe, checkpoint_dir: str) -> Iterator[None]:
    """Counts the writes of the jobs in this block: by a proxy for a bucket, and by an audit hook for a directory."""
    if recipe["cut_save"] == "no":
        yield
        return
    (home / "records/cut-write").write_text(recipe["cut_write"])
    if recipe["machines"] == "directory":
        shutil.copy(cut_writes.__file__, home / "site-packages")
        call = f"cut_writes.install({str(home / 'records')!r}, {checkpoint_dir!r})"
        (home / "site-packages/sitecustomize.py").write_text(f"import cut_writes\n\n{call}\n")
        yield
        return

    def fault(method: str, path: str) -> int | None:
        is_write = method not in ("GET", "HEAD")
        return 0 if is_write and cut_writes.is_cut(home / "records", f"{method} {path}") else None

    with Proxy(urlsplit(os.environ["AWS_ENDPOINT_URL"]).port) as proxy:
        proxy.fault = fault
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        set_variables(home, {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{proxy.server_port}"})
        try:
            yield
        finally:
            proxy.shutdown()


def cut_in(home: Path, recipe: Recipe) -> str:
    """The write before which the machine has vanished; empty if the job has not made so many."""
    number = int(recipe["cut_write"])
    return "".join(records(home, "cut-writes")[number - 1 : number])
