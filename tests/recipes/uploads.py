"""Searches the bytes in a checkpoint directory for files of others and for secrets, without Seamark's code."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from recipes import made_up_secrets
from recipes.disks import MARKER
from recipes.others import REMARKS


def wrongly_stored(checkpoint_dir: str) -> list[str]:
    """The names of the files of others, and of the secrets, that a directory or a bucket's folder must not have."""
    found = set()
    for data in _contents(checkpoint_dir):
        found.update(name.decode() for name in MARKER.findall(data))
        found.update(name for name, value in made_up_secrets.VALUES.items() if value.encode() in data)
    return sorted(name for name in found if Path(name).name != REMARKS)


def _contents(checkpoint_dir: str) -> Iterator[bytes]:
    if not checkpoint_dir.startswith("s3://"):
        yield from (path.read_bytes() for path in Path(checkpoint_dir).rglob("*") if path.is_file())
        return
    import boto3

    bucket, _, folder = checkpoint_dir.removeprefix("s3://").partition("/")
    s3 = boto3.Session().resource("s3")
    for found in s3.Bucket(bucket).objects.filter(Prefix=f"{folder}/"):
        try:
            yield found.get()["Body"].read()
        except s3.meta.client.exceptions.NoSuchKey:
            # The server may still be carrying out the last request of a machine that has vanished.
            continue
