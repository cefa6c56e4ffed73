"""Holds a job amid its training while something else happens. ``probe`` is the other side."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from recipes.probe import UPDATE

AFTER_UPDATES = (3, 10)
"""Counted from the start of a job. Even with two optimizers, the first pause comes after a whole step."""


@contextmanager
def acting_in_pauses(records: Path, action: Callable[[], None]) -> Iterator[None]:
    """Calls the action at each pause that the job within the block reaches, while its rank 0 waits."""
    done = _updates(records)
    pauses = {done + count: records / f"pause-{done + count}" for count in AFTER_UPDATES}
    has_ended = threading.Event()

    def attend() -> None:
        try:
            for count, pause in pauses.items():
                while _updates(records) < count:
                    if has_ended.wait(0.01):
                        return
                action()
                pause.unlink()
        finally:
            for pause in pauses.values():
                pause.unlink(missing_ok=True)

    for pause in pauses.values():
        pause.touch()
    with ThreadPoolExecutor(1) as pool:
        attending = pool.submit(attend)
        try:
            yield
        finally:
            has_ended.set()
        attending.result()


def _updates(records: Path) -> int:
    path = records / "updates-0"
    return path.stat().st_size // len(UPDATE.format(0, 0)) if path.exists() else 0
