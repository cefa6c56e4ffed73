"""The helper process that performs the requests of ``bucket`` with obstore.

Its stdin is a socket over which it receives a separate socket for each request.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import re
import socket
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import msgspec
from obstore import exceptions
from obstore.store import from_url

from seamark._base.open_files import close_all_from
from seamark._objects.billing import note_on_deleted_objects
from seamark._objects.bucket import LARGE, LONGEST_TRANSFER, RETRYING, BucketRequest, has_input, receive, send
from seamark._objects.credentials import bucket_of
from seamark._objects.outages import diagnose
from seamark._objects.services import certificates_for, options_for, region_of
from seamark._objects.store import Listing

LONGEST_PAUSE = 4.0
QUIET_RETRIES = 2.0
"""Seconds for which a request is retried without telling the user, because a busy service often refuses a few."""
FIRST_SILENCE, LONGEST_SILENCE = 5.0, 60.0
"""Seconds for which the server may send nothing in the first try of a listing or download, and in later tries."""
UPLOAD_TIMEOUTS = (30.0, 60.0)
"""Seconds for the first tries of a large upload. obstore reports no progress, so only the time shows a stall."""
PASSING_CONFLICT = re.compile("OperationAborted|ConditionalRequestConflict")
"""S3's codes for a write that has met another one. obstore raises the same error as for an object that exists."""
PARALLEL_DELETES = 10

_regions: dict[str, str] = {}
"""The region of each bucket that has refused the one from the settings."""
_upload_seconds: deque[float] = deque([0.0], maxlen=16)
"""How long the latest large uploads have taken."""


def upload_timeout(waited: float, patience: float, usual: float) -> float:
    """Returns the seconds for the next try of a large upload that has been tried for ``waited`` seconds.

    A short try must leave time for another one, and for three times the ``usual`` duration. So on a slow link, the last
    try succeeds, and later uploads begin with a long one.
    """
    fitting = (each for each in UPLOAD_TIMEOUTS if max(waited, 3 * usual) < each < patience - waited - LONGEST_PAUSE)
    return next(fitting, LONGEST_TRANSFER)


@functools.cache
def _store(bucket: str, timeout: float, silence: float = 0.0, region: str = "") -> Any:
    # Only an endpoint that the user has named can be without TLS.
    client: Any = {
        "timeout": timedelta(seconds=timeout),
        "read_timeout": timedelta(seconds=silence or timeout),
        "allow_http": True,
    }
    if certificates := certificates_for(bucket):
        client["root_certificate"] = certificates
    return from_url(bucket, client_options=client, retry_config={"max_retries": 0}, **options_for(bucket, region))


def _perform(request: BucketRequest, data: Any, waited: float, silence: float, region: str) -> Any:
    bucket, folders = bucket_of(request.url), request.url.split("/")[3:]
    keys = ["/".join(filter(None, (*folders, key))) for key in request.keys]
    is_large_upload, began = len(data) > LARGE, time.monotonic()
    timeout = (
        upload_timeout(waited, request.patience, max(_upload_seconds.copy())) if is_large_upload else request.timeout
    )
    # A server sends nothing while it receives an upload.
    store = _store(bucket, timeout, min(silence, timeout) if request.action in ("list", "read") else timeout, region)
    if request.action == "list":
        found = store.list_with_delimiter(keys[0] or None)
        objects = {os.path.basename(each["path"]): each["last_modified"].timestamp() for each in found["objects"]}
        return msgspec.json.encode(Listing(objects, list(map(os.path.basename, found["common_prefixes"]))))
    if request.action == "read":
        return memoryview(store.get(keys[0]).bytes())
    if request.action == "probe":
        return note_on_deleted_objects(store, bucket, keys[0]).encode()
    if request.action == "delete":
        _delete(store, keys)
    else:
        store.put(keys[0], data, mode="create" if request.action == "create" else None, use_multipart=False)
    if is_large_upload:
        _upload_seconds.append(time.monotonic() - began)
    return b""


def _delete(store: Any, keys: list[str]) -> None:
    try:
        store.delete(keys)
    except FileNotFoundError:
        # On Google and Azure, obstore stops at the first missing object.
        if len(keys) > 1:
            with ThreadPoolExecutor(PARALLEL_DELETES) as threads:
                list(threads.map(lambda key: _delete(store, [key]), keys))


def _answer(connection: socket.socket, request: BucketRequest, data: Any) -> tuple[tuple[str, str], Any]:
    began, pause, silence, has_told = time.monotonic(), 0.1, FIRST_SILENCE, False
    bucket, tried_regions = bucket_of(request.url), set[str]()
    while True:
        tried_regions.add(region := _regions.get(bucket, ""))
        try:
            return ("", ""), _perform(request, data, time.monotonic() - began, silence, region)
        except Exception as error:  # boto3 and obstore have many kinds
            found, is_conflict = diagnose(error, os.environ), isinstance(error, exceptions.AlreadyExistsError)
            if is_conflict and request.action == "create" and not PASSING_CONFLICT.search(str(error)):
                return ("exists", f"{request.keys[0]} exists"), b""
            if isinstance(error, FileNotFoundError) and request.action == "read" and "NoSuchBucket" not in found.cause:
                return ("missing", f"{request.keys[0]} is missing"), b""
            if (region := region_of(bucket, str(error))) and region not in tried_regions:
                _regions[bucket] = region
                continue
        seconds = time.monotonic() - began
        failure = "unreachable" if found.is_outage else "failed"
        if not found.is_retried or seconds > request.patience:
            return (failure, found.message(seconds)), b""
        if seconds > QUIET_RETRIES and not has_told:
            send(connection, (RETRYING, found.cause))
            has_told = True
        if has_input(connection, random.uniform(pause, 2 * pause)):
            return (failure, found.message(seconds)), b""
        pause, silence = min(2 * pause, LONGEST_PAUSE / 2), LONGEST_SILENCE


def _serve(descriptor: int) -> None:
    with contextlib.suppress(OSError), socket.socket(fileno=descriptor) as connection:
        connection.setblocking(True)
        text, data = receive(connection)
        answer, data = _answer(connection, msgspec.json.decode(text, type=BucketRequest), data)
        send(connection, answer, [data])


def main() -> None:
    # The job's memory and the rank's sockets must not outlive the rank in this process.
    close_all_from(3)
    with contextlib.suppress(OSError), socket.socket(fileno=0) as requests:
        requests.setblocking(True)
        while descriptors := socket.recv_fds(requests, 1, 1)[1]:
            threading.Thread(target=_serve, args=descriptors, daemon=True).start()
    os._exit(0)


if __name__ == "__main__":
    main()
