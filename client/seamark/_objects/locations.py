"""Finds out whether a path or a URL is object storage."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import secrets

from seamark._base import urls
from seamark._objects.bucket import Bucket
from seamark._objects.mount import Mount, driver_at
from seamark._objects.store import ObjectStore, StoreError

SCHEMES = ("s3", "gs", "az")
OF_OBJECTS = re.compile(r"owner-\d{6}|record-\w+-\d+\.jsonl")
OF_FILES = re.compile(r"step_\d+\.done|shard-[-\d]+|(step|snapshot)_\d+_\w{16}|rank-\d+\.json|record-\w+\.jsonl")
"""Names by which the two formats of a directory are recognized."""


def problem_with(location: str) -> str:
    """Returns why a URL can't be used for checkpoints, or an empty string for a usable URL or a path.

    The message never includes secrets from the URL.
    """
    if not urls.is_url(location):
        return ""
    scheme, _, rest = urls.absolute(location).partition("://")
    if scheme not in SCHEMES:
        return f"{scheme}://... is not supported: name a directory, or a bucket with s3://, gs:// or az://"
    if not re.fullmatch(r"[\w.-]+(/[^?#]*)?", rest) or {".", ".."} & set(rest.split("/")):
        return f"write the URL as {scheme}://BUCKET/FOLDER. Credentials belong in environment variables or a profile"
    if importlib.util.find_spec("obstore") is None:
        return f"{scheme}://... needs more packages: pip install obstore boto3"
    return ""


def store_at(location: str, patience: float | None = None) -> ObjectStore | None:
    """The store at a URL or on a mounted bucket; None for an ordinary directory.

    A directory keeps the format of its contents, so a bucket's copy on a disk and plain files on a mount both resume.
    """
    if urls.is_url(location):
        if problem := problem_with(location):
            raise StoreError(problem)
        return Bucket(urls.absolute(location), patience)
    names = []
    with contextlib.suppress(OSError):
        names = os.listdir(location)
    if any(map(OF_OBJECTS.fullmatch, names)) or (
        location and driver_at(location) and not any(map(OF_FILES.fullmatch, names))
    ):
        return Mount(os.path.abspath(location))
    return None


def any_store(location: str, patience: float | None = None) -> ObjectStore:
    """Returns a store for listing and writing small files at ``location``, even if it is an ordinary directory."""
    return store_at(location, patience) or Mount(os.path.abspath(location))


def check_access(store: ObjectStore) -> None:
    """Raises an OSError unless objects can be listed, written, read and deleted. Warns of a service's pitfalls."""
    store.listing()
    store.put(key := f"probe-{secrets.token_hex(8)}", b"Seamark tests its access.\n")
    store.get(key)
    if isinstance(store, Bucket):
        store.warn_of_service(key)
    store.delete([key])
