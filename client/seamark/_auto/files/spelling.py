"""Names each of the script's files by one path: the one that the script spells.

A symlink of the user's, such as ``out`` after a move to a larger disk, stays a part of the paths below it. So the
record and the lists of outputs fit wherever that link leads on another day or machine. The symlinks that the run itself
has made are resolved, because they are second names of its outputs.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from seamark._auto.files.journal import ancestors
from seamark._auto.record.events import Event, RunRecord, Wrote, only
from seamark._auto.record.names import is_below

_links: dict[str, str] = {}
"""The user's symlinks through which the run writes, by the real paths of their targets."""
_judged: set[str] = set()


def spelled(given: str, *, follows: bool = True) -> str:
    """Returns the absolute path by which the run knows ``given``. With ``follows``, a final symlink is followed."""
    parent, name = os.path.split(given.rstrip("/") or given)
    real = os.path.normpath(os.path.join(os.path.realpath(parent), name))
    if follows and os.path.islink(real):
        real = os.path.realpath(real)
    return respelled(real)


def respelled(real: str, links: Mapping[str, str] = _links) -> str:
    """Returns the path by which the run knows a real path, such as one that Linux reports."""
    if links:
        for target in (real, *ancestors(real)):
            if target in links:
                return links[target] + real.removeprefix(target)
    return real


def known_links() -> dict[str, str]:
    """Returns the ``links`` with which another process can call `respelled`."""
    return dict(_links)


def learn_from_write(given: str, record: RunRecord, *, follows: bool = True) -> None:
    """Learns the user's symlinks in a path that the script is about to write."""
    absolute = os.path.abspath(given)
    _learn([*ancestors(absolute), absolute] if follows else ancestors(absolute), record, [])


def learn_from(earlier: list[Event], record: RunRecord) -> None:
    """Learns the user's symlinks in the paths that earlier attempts have written. They may be newer than these."""
    paths = {record.absolute(each.path) for each in only(Wrote, earlier)}
    _learn(paths.union(*map(ancestors, paths)), record, earlier)


def _learn(paths: Iterable[str], record: RunRecord, earlier: list[Event]) -> None:
    for path in sorted(paths):
        if path in _judged or not os.path.islink(path):
            continue
        _judged.add(path)
        link = spelled(path, follows=False)
        target = os.path.realpath(path)
        if _is_users(link, target, record, only(Wrote, [*earlier, *record.read(only_host=True)])):
            _links.setdefault(target, link)


def _is_users(link: str, target: str, record: RunRecord, writes: list[Wrote]) -> bool:
    """Whether a symlink is the way by which the script reaches ``target``."""
    working = record.absolute(".")
    leads_into_working = is_below(target, working) and not is_below(link, working)
    if leads_into_working or is_below(working, target):
        return False
    first_name = respelled(target)
    for each in writes:
        path = record.absolute(each.path)
        is_made_by_run = each.kind == "link" or (each.kind != "directory" and os.path.isdir(target))
        if is_below(path, first_name) or (path == link and is_made_by_run):
            return False
    return True
