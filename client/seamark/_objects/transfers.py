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
from datetime import timedelta
from typing import Any

import msgspec
from obstore import exceptions
from obstore.store import from_url

from seamark._objects.bucket import BucketRequest, has_input, receive, send
from seamark._objects.credentials import options_for, without_secrets
from seamark._objects.store import Listing

TRANSIENT = re.compile(r"status code: (5\d\d|408|409|429)|RequestTimeout|HTTP error|error decoding|body error")
ADVICE = {
    "40[13] |credential|token|privileges": "Check the credentials, which need list, read, write and delete access",
    "NoSuchBucket|ContainerNotFound": "Create the bucket, or correct its name",
    "redirect|AuthorizationHeaderMalformed": "Set AWS_REGION to the region of the bucket",
    "error sending request": "The service does not answer: check its address and the network",
}
LONGEST_PAUSE = 4.0


@functools.cache
def _store(bucket: str, timeout: float) -> Any:
    # Only an endpoint that the user has named can be without TLS.
    client: Any = {"timeout": timedelta(seconds=timeout), "allow_http": True}
    return from_url(bucket, client_options=client, retry_config={"max_retries": 0}, **options_for(bucket.split(":")[0]))


def _perform(request: BucketRequest, data: Any) -> Any:
    scheme, _, bucket, *folders = request.url.split("/")
    store = _store(f"{scheme}//{bucket}", request.timeout)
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
    end, pause = time.monotonic() + request.patience, 0.1
    while True:
        try:
            return ("", ""), _perform(request, data)
        except exceptions.AlreadyExistsError:
            return ("exists", f"{request.keys[0]} exists"), b""
        except Exception as error:  # boto3 and obstore have many kinds
            text = without_secrets(str(error), os.environ) or type(error).__name__
            if isinstance(error, FileNotFoundError) and request.action == "read" and "NoSuchBucket" not in text:
                return ("missing", f"{request.keys[0]} is missing"), b""
        if (
            not TRANSIENT.search(text)
            or time.monotonic() > end
            or has_input(connection, random.uniform(pause, 2 * pause))
        ):
            advice = next((f". {cure}" for sign, cure in ADVICE.items() if re.search(sign, text)), "")
            return (
                "failed",
                re.sub(r"^.*Error performing \w+ (\w+://[^/\s]+)\S* in .*? - ", r"\1: ", text) + advice,
            ), b""
        pause = min(2 * pause, LONGEST_PAUSE / 2)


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
