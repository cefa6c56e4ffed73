"""Keeps a copy of a checkpoint directory or a bucket at each write: all that is left if the machine vanishes then."""

import contextlib
import os
import shutil
import threading
from pathlib import Path
from unittest import mock

import pytest

from support.buckets import upload
from support.checkout import PROGRAMS


@pytest.fixture(scope="module")
def watched_processes():
    """Lets `WatchedDirectory` see the writes of the processes that start from now on."""
    with mock.patch.dict(os.environ, PYTHONPATH=str(PROGRAMS / "cut_saves")):
        yield


def files_in(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class WatchedDirectory:
    """A checkpoint directory. Its cuts also include each file when it is half written."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self.location = str(home / "saves")
        self.cuts: list[Path] = []
        os.mkdir(self.location)

    @contextlib.contextmanager
    def watching(self):
        """Yields the variables of the job whose writes are cut."""
        copies = self._home / "copies"
        yield {"WATCHED": self.location, "COPIES": str(copies)}
        shutil.copytree(self.location, copies / "last/store")
        opened = None
        for place in sorted(copies.iterdir()):
            if opened and (place / "store" / opened).is_file():
                torn = Path(shutil.copytree(place / "store", place / "torn"))
                os.truncate(torn / opened, (torn / opened).stat().st_size // 2)
                self.cuts.append(torn)
            self.cuts.append(place / "store")
            opened = os.readlink(place / "opened") if (place / "opened").is_symlink() else None

    def location_of(self, cut: Path) -> str:
        """Returns a new checkpoint directory with the contents of a cut."""
        return str(shutil.copytree(cut, cut.with_name(f"resumed-{cut.name}")))


class WatchedBucket:
    """A folder in the bucket behind ``proxy``, which passes on one write at a time."""

    def __init__(self, home: Path, proxy, url: str) -> None:
        self._home = home
        self._proxy = proxy
        self._service = f"http://127.0.0.1:{proxy.target}"
        self.location = url
        self.cuts: list[Path] = []

    @contextlib.contextmanager
    def watching(self):
        """Yields the variables of the job whose writes are cut."""
        import boto3

        objects = boto3.Session().resource("s3", endpoint_url=self._service)
        prefix = self.location.removeprefix("s3://bucket/") + "/"
        contents = {}
        lock = threading.Lock()

        def copy():
            cut = self._home / "copies" / str(len(self.cuts))
            cut.mkdir(parents=True)
            for found in objects.Bucket("bucket").objects.filter(Prefix=prefix):
                if found.e_tag not in contents:
                    contents[found.e_tag] = found.get()["Body"].read()
                path = cut / found.key.removeprefix(prefix)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(contents[found.e_tag])
            self.cuts.append(cut)

        class Copying(self._proxy.RequestHandlerClass):
            def write(self):
                with lock:
                    copy()
                    self.forward()

            do_PUT = do_POST = do_DELETE = write  # noqa: N815

        with mock.patch.object(self._proxy, "RequestHandlerClass", Copying):
            yield {}
        with lock:
            copy()

    def location_of(self, cut: Path) -> str:
        """Returns a new checkpoint directory with the contents of a cut."""
        url = f"{self.location}-{cut.name}"
        # Through the proxy, boto3 waits a second for "100 Continue" with each object.
        with mock.patch.dict(os.environ, AWS_ENDPOINT_URL=self._service):
            upload(cut, url.removeprefix("s3://bucket/"))
        return url
