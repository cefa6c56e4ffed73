"""``seamark.shards``: checks the description of a data set, and opens it."""

from __future__ import annotations

from seamark._protocol.messages import Dataset
from seamark._shards.failure_reports import watch_exceptions
from seamark._shards.inputs import Inputs
from seamark._shards.leases import Shards, abandon

MAX_NAME_BYTES = 100


def shards(
    name: str,
    *,
    size: int,
    shard_size: int,
    shuffle_seed: int | None = None,
    epochs: int = 1,
    inputs: Inputs = "",
) -> Shards:
    """Iterate over the shards of a data set. Each shard goes to one worker of the job and is done exactly once::

        for shard in seamark.shards("inputs", size=len(files), shard_size=100):
            for batch in shard.batches(10):
                work([files[i] for i in batch.indices])
                shard.checkpoint(batch)
            shard.complete()

    The loop ends when every shard of every epoch is done, failed or quarantined. While other workers hold the last
    shards, ``next`` waits, because they may be released again. If this host is preempted or drained, it raises
    ``SystemExit(143)``. To leave a loop early, call ``close()`` or use ``with``: then other workers get the open shards
    at once, and not only when this process ends.

    Args:
        name: the name of the data set, unique in the job. All ranks pass the same arguments.
        size: the number of samples.
        shard_size: samples in a shard; the last one may have fewer.
        shuffle_seed: shuffles the samples, differently in each epoch; None keeps their order.
        epochs: passes over the data.
        inputs: identifies the data for the next run of the same name: the list of files, which are compared by name,
            size and modification time, or a string such as a version.

    Raises:
        ShardError: the coordinator refuses, or there is none.
        MissingEnvironmentError: the script was not started with ``seamark run``.
        ValueError: a number is out of range, or an input is not a file.
    """
    spec = described(name, size=size, shard_size=shard_size, shuffle_seed=shuffle_seed, epochs=epochs)
    abandon(name)
    watch_exceptions()
    return Shards(spec, inputs=inputs)


def described(name: str, *, size: int, shard_size: int, shuffle_seed: int | None, epochs: int) -> Dataset:
    """The description of a data set, from the checked arguments of ``shards``.

    Raises:
        ValueError: the name or a number is not allowed.
    """
    if not 0 < len(name.encode()) <= MAX_NAME_BYTES:
        raise ValueError(f"the name of a data set has 1 to {MAX_NAME_BYTES} bytes, this one has {len(name.encode())}")
    if not name.isprintable() or "/" in name:
        raise ValueError(f"the name of a data set must be printable and have no slash, unlike {name!r}")
    for what, value, least in (("size", size, 0), ("shard_size", shard_size, 1), ("epochs", epochs, 1)):
        if isinstance(value, bool) or not isinstance(value, int) or value < least:
            raise ValueError(f"{what} must be a whole number of {least} or more, not {value!r}")
    if shuffle_seed is not None and (not isinstance(shuffle_seed, int) or not 0 <= shuffle_seed < 1 << 63):
        raise ValueError(f"shuffle_seed must be None or a whole number of 0 or more, not {shuffle_seed!r}")
    return Dataset(name, size, shard_size, -1 if shuffle_seed is None else shuffle_seed, epochs)
