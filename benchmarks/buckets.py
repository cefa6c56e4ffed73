"""The upload of one rank's state to a bucket and its way back, in turns with DCP through fsspec, and the export."""

from __future__ import annotations

import contextlib
import multiprocessing
import secrets
import statistics
import tempfile
import threading
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import click
import psutil
from rich.table import Table

from harness.command import BenchmarkRun, json_option, work_dir_option, work_directory

TENSOR_MEGABYTES, SHARD_MEGABYTES = 20, 200
Figures = dict[str, float]


@contextlib.contextmanager
def measuring(name: str, figures: Figures) -> Iterator[None]:
    """Notes the seconds of the block, and the most that this process and its children have grown by meanwhile."""
    own, has_ended = psutil.Process(), threading.Event()
    sizes = [own.memory_info().rss]

    def sample() -> None:
        while not has_ended.wait(0.1):
            with contextlib.suppress(psutil.Error):
                sizes.append(sum(each.memory_info().rss for each in (own, *own.children())))

    (thread := threading.Thread(target=sample, daemon=True)).start()
    began = time.monotonic()
    yield
    figures[f"{name}, s"] = time.monotonic() - began
    has_ended.set()
    thread.join()
    figures[f"{name}, MB"] = (max(sizes) - sizes[0]) / 1e6


def one_turn(system: str, url: str, megabytes: int, home: Path) -> Figures:
    """Runs in a new process, so the import of each client counts. Like a snapshot, the state is in host memory."""
    import torch
    import torch.distributed.checkpoint as dcp

    from seamark._storage.catalog import steps_in
    from seamark._storage.disk.object_directory import open_directory
    from seamark._storage.export import SavedModel, export
    from seamark._storage.export_plan import plan_export
    from seamark._storage.step_contents import StepContents

    warnings.simplefilter("ignore")
    weights = {str(at): torch.rand(TENSOR_MEGABYTES * 250_000) for at in range(megabytes // TENSOR_MEGABYTES)}
    directory, figures = open_directory(url), Figures()
    sums = [weight.sum() for weight in weights.values()]
    with measuring("upload", figures):
        if system == "DCP":
            dcp.save(weights, checkpoint_id=url)
        else:
            directory.lock("benchmark", is_checked=False, is_new=True)
            directory.write((), 1, {"model": weights, "model buffers": {}}, None)
    for weight in weights.values():
        weight.zero_()
    with measuring("resume", figures):
        if system == "DCP":
            dcp.load(weights, checkpoint_id=url)
        else:
            list(map(torch.Tensor.copy_, weights.values(), directory.read((), 1)["model"].values()))
    if sums != [weight.sum() for weight in weights.values()]:
        raise click.ClickException(f"{system} has loaded other values")
    if system != "DCP":
        with measuring("export", figures), tempfile.TemporaryDirectory(dir=home) as output:
            model = SavedModel(StepContents(next(steps_in(url))), "model")
            shard_bytes = SHARD_MEGABYTES * 10**6
            export(model, plan_export(model.outline, Path(output), shard_bytes), shard_bytes, bool)
    directory.store.delete_folder()
    return figures


@click.command()
@click.argument("url")
@click.option("--megabytes", type=click.IntRange(TENSOR_MEGABYTES), default=1_000, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of each system.")
@json_option
@work_dir_option
def main(url: str, megabytes: int, rounds: int, json_path: Path | None, work_dir: Path | None) -> None:
    """Measures in new folders below URL, such as s3://bucket/benchmark, and removes these. DCP needs s3fs."""
    run, samples = BenchmarkRun("buckets", 0, json_path), dict[str, list[Figures]]()
    with run.measuring(), work_directory(work_dir) as home:
        for system in ["Seamark", "DCP"] * rounds:
            with multiprocessing.get_context("fork").Pool(1) as pool:
                figures = pool.apply(one_turn, (system, f"{url}/{secrets.token_hex(8)}", megabytes, home))
                pool.close()
                pool.join()
            samples.setdefault(system, []).append(figures)
            run.note(f"{system}: " + "; ".join(f"{name} {value:.1f}" for name, value in figures.items()))
    table = Table("", *samples["Seamark"][0])
    for system, turns in samples.items():
        table.add_row(system, *(f"{statistics.median(turn[name] for turn in turns):.1f}" for name in turns[0]))
    run.finish(table, {"megabytes": megabytes, "turns": samples})


if __name__ == "__main__":
    main()
