"""The helper process that performs the requests of ``bucket`` with obstore.

Its stdin is a socket over which it receives a separate socket for each request.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import socket
import threading
import time
from datetime import timedelta
from typing import Any

import msgspec
from obstore import exceptions
from obstore.store import from_url

from seamark._objects.bucket import RETRYING, BucketRequest, has_input, receive, send
from seamark._objects.credentials import options_for
from seamark._objects.outages import diagnose
from seamark._objects.store import Listing

LONGEST_PAUSE = 4.0
QUIET_RETRIES = 2.0
"""Seconds for which a request is retried without telling the user, because a busy service often refuses a few."""
FIRST_SILENCE, LONGEST_SILENCE = 5.0, 60.0
"""Seconds for which the server may send nothing in the first try of a listing or download, and in later tries."""

_options_for = functools.cache(options_for)


@functools.cache
def _store(bucket: str, timeout: float, silence: float) -> Any:
    # Only an endpoint that the user has named can be without TLS.
    client: Any = {
        "timeout": timedelta(seconds=timeout),
        "read_timeout": timedelta(seconds=silence),
        "allow_http": True,
    }
    options = _options_for(bucket.split(":")[0])
    return from_url(bucket, client_options=client, retry_config={"max_retries": 0}, **options)


def _perform(request: BucketRequest, data: Any, silence: float) -> Any:
    scheme, _, bucket, *folders = request.url.split("/")
    # A server sends nothing while it receives an upload.
    silence = min(silence, request.timeout) if request.action in ("list", "read") else request.timeout
    store = _store(f"{scheme}//{bucket}", request.timeout, silence)
    keys = ["/".join(filter(None, (*folders, key))) for key in request.keys]
    if request.action == "list":
        found = store.list_with_delimiter(keys[0] or None)
        objects = {os.path.basename(each["path"]): each["last_modified"].timestamp() for each in found["objects"]}
        return msgspec.json.encode(Listing(objects, list(map(os.path.basename, found["common_prefixes"]))))
    if request.action == "read":
        return memoryview(store.get(keys[0]).bytes())
    if request.action != "delete":
        store.put(keys[0], data, mode="create" if request.action == "create" else None, use_multipart=False)
        return b""
    # Only S3 deletes many objects at once, and ignores the missing ones.
    for some in [keys] if scheme == "s3:" else keys:
        with contextlib.suppress(FileNotFoundError):
            store.delete(some)
    return b""


def _answer(connection: socket.socket, request: BucketRequest, data: Any) -> tuple[tuple[str, str], Any]:
    began, pause, silence, has_told = time.monotonic(), 0.1, FIRST_SILENCE, False
    while True:
        try:
            return ("", ""), _perform(request, data, silence)
        except exceptions.AlreadyExistsError:
            return ("exists", f"{request.keys[0]} exists"), b""
        except Exception as error:  # boto3 and obstore have many kinds
            found = diagnose(error, os.environ)
            if isinstance(error, FileNotFoundError) and request.action == "read" and "NoSuchBucket" not in found.cause:
                return ("missing", f"{request.keys[0]} is missing"), b""
        seconds = time.monotonic() - began
        if not found.is_retried or seconds > request.patience:
            return ("failed", found.message(seconds)), b""
        if seconds > QUIET_RETRIES and not has_told:
            send(connection, (RETRYING, found.cause))
            has_told = True
        if has_input(connection, random.uniform(pause, 2 * pause)):
            return ("failed", found.message(seconds)), b""
        pause, silence = min(2 * pause, LONGEST_PAUSE / 2), LONGEST_SILENCE


def _serve(descriptor: int) -> None:
    with contextlib.suppress(OSError), socket.socket(fileno=descriptor) as connection:
        connection.setblocking(True)
        text, data = receive(connection)
        answer, data = _answer(connection, msgspec.json.decode(text, type=BucketRequest), data)
        send(connection, answer, [data])


def main() -> None:
    # The job's memory and the rank's sockets must not outlive the rank in this process.
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    with contextlib.suppress(OSError), socket.socket(fileno=0) as requests:
        requests.setblocking(True)
        while descriptors := socket.recv_fds(requests, 1, 1)[1]:
            threading.Thread(target=_serve, args=descriptors, daemon=True).start()
    os._exit(0)


if __name__ == "__main__":
    main()
