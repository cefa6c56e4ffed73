"""The independent choices of a training script, and seeds that cover all pairs of them."""

from __future__ import annotations

import itertools
import random

Recipe = dict[str, str]

LONG_SHARE = 0.8
"""The share of seeds that aim at a long rollback. At least half of all must get one, and some miss it."""

OPTIMIZERS = "SGD Adadelta Adafactor Adagrad Adam AdamW Adamax ASGD LBFGS Muon NAdam RAdam RMSprop Rprop SparseAdam"
SCHEDULERS = {
    "LambdaLR": "lambda count: 0.95**count",
    "MultiplicativeLR": "lambda count: 0.95",
    "StepLR": "2, 0.9",
    "MultiStepLR": "[2, 9], 0.5",
    "ConstantLR": "0.5, 3",
    "LinearLR": "0.2, total_iters=12",
    "ExponentialLR": "0.95",
    "PolynomialLR": "60, 2.0",
    "CosineAnnealingLR": "30",
    "CosineAnnealingWarmRestarts": "3, 2",
    "CyclicLR": "0.001, 0.02, 3, cycle_momentum=False",
    "OneCycleLR": "0.02, total_steps=150, cycle_momentum=False",
    "ReduceLROnPlateau": "factor=0.8, patience=1, threshold=0.2",
    "SequentialLR": "[lr.LinearLR(optimizer, 0.2, total_iters=2), lr.CosineAnnealingLR(optimizer, 30)], [2]",
    "ChainedScheduler": "[lr.ConstantLR(optimizer, 0.5, 2), lr.ExponentialLR(optimizer, 0.95)]",
}
"""The arguments of each LR scheduler."""

# Seeds keep their scripts only while this table stays as it is. Draw further choices after it.
_LOOP = {
    "loop": "for while next",
    "structure": "module functions class",
    "place": "script package",
    "stages": "one in_turn in_a_loop new_optimizer",
    "accumulation": "no in_epoch across_epochs",
    "scaler": "no overflows",
    "clipping": "no norm value",
    "closure": "no yes",
    "zero_grad": "last first in_place",
    "skipped_batches": "no yes",
    "optimizers": "one list by_index",
    "optimizer": OPTIMIZERS,
    "second_optimizer": OPTIMIZERS.replace("LBFGS", "").replace("SparseAdam", ""),
    "scheduler": " ".join(["no", *SCHEDULERS]),
    "scheduler_steps": "epoch update",
    "batch_norm": "no yes",
    "dropout": "no yes",
    "weights": "plain tied frozen",
    "average": "no ema ema_by_hand late_ema swa late_swa",
    "objects": "no meter teacher timer",
    "activation_checkpointing": "no yes",
    "compile": "no yes",
    "data": "shuffled generator weighted stream endless",
    "workers": "no yes persistent",
    "split": "no unseeded",
    "evaluation": "no end start",
    "early_stopping": "no yes",
    "checkpoints": "no best rotated resumed",
    "log": "no open reopened logging csv jsonl tensorboard",
    "output": "no new cleared refusing numbered dated",
    "handler": "no flag exits",
    "parallelism": "no ddp fsdp2 accelerate",
    "device": "cpu gpu",
    "failure": "no kill exception sigterm",
    "second_failure": "no kill exception sigterm",
    "snapshots": "frequent rare",
}
_BOTH_TRAINERS = {
    **{name: _LOOP[name] for name in ("place", "batch_norm", "dropout", "workers", "split", "early_stopping")},
    **{name: _LOOP[name] for name in ("checkpoints", "failure", "second_failure", "snapshots")},
    "structure": "module functions",
    "stages": "one in_turn",
    "length": "epochs steps",
    "accumulation": "no in_epoch",
    "precision": "float32 bfloat16",
    "weights": "plain frozen",
    "callback": "no attributes state_dict",
    "evaluation": "no end steps",
    "saves": "epoch steps",
    "output": "no new numbered dated",
    "parallelism": "no ddp",
}
_TRANSFORMERS = {
    "clipping": "no norm",
    "optimizer": "SGD AdamW Adafactor Adagrad RMSprop NAdam",
    "scheduler": "no linear cosine cosine_with_restarts inverse_sqrt ReduceLROnPlateau OneCycleLR",
    "average": "no ema_by_hand",
    "objects": "no meter",
    "data": "shuffled stream masked",
    "log": "no open jsonl tensorboard",
}
_LIGHTNING = {
    **{name: _LOOP[name] for name in ("clipping", "scheduler", "scheduler_steps")},
    "optimizers": "one list",
    "optimizer": "SGD Adam AdamW Adagrad NAdam RMSprop",
    "average": "no ema ema_by_hand",
    "objects": "no meter torchmetrics",
    "data": "shuffled generator weighted stream",
    "log": "no open jsonl csv tensorboard",
}
TABLES = {
    trainer: {name: values.split() for name, values in table.items()}
    for trainer, table in [
        ("no", _LOOP),
        ("transformers", _BOTH_TRAINERS | _TRANSFORMERS),
        ("lightning", _BOTH_TRAINERS | _LIGHTNING),
    ]
}
"""By the value of the choice ``trainer``, the choices that its template knows. "no" stands for a custom loop."""
_WRITERS = (
    "no gzip_kept gzip_reopened zip_kept zip_reopened parquet_kept parquet_rewritten hdf5_kept hdf5_reopened memmap "
    "sqlite history rotating boards samples thread"
)
OUTPUTS = {"writer": _WRITERS.split(), "second_writer": _WRITERS.split(), "machines": ["same", "bucket", "directory"]}
"""The choices that only `outputs_of` draws. Unless ``machines`` is "same", it is all that the next job inherits."""
WITHIN_A_JOB = ["tee", "tee_unbuffered"]
"""The shells that no second job is drawn for. Their logs don't travel, and get the output of its setup again."""
_FILE_HABITS = {
    "rank_file": "no plain pid time",
    "text_log": "no reopened kept logging",
    "log_suffix": ".txt .log .out .tsv .md none",
    "log_ranks": "first all",
    "foreign_line": "no after_sigterm after_kill",
    "cut_save": "no periodic emergency",
    "cut_write": " ".join(map(str, range(1, 61))),
    "shell": " ".join(["no", *WITHIN_A_JOB, "rm_rf", "in_a_row"]),
}
FILE_HABITS = {name: values.split() for name, values in _FILE_HABITS.items()}
"""The choices that only file_habits.py draws."""
_ACTIVITIES = {
    "edits": "no yes",
    "private_files": "no yes",
    "dataset": "no yes",
    "remarks": "no yes",
    "git_pull": "no top below",
    "chmod": "no yes",
    "second_run": "no yes",
    "viewer": "no read_only read_write",
    "dropped_secrets": "no yes",
    "setup_secret": "no yes",
    "output_secret": "no variable pem",
}
ACTIVITIES = {name: values.split() for name, values in _ACTIVITIES.items()}
"""What others.py does beside the job, and the secrets that the script writes."""
_NEXT_JOBS = "usual kept moved copied linked emptied removed renamed returned"
IN_USE = ACTIVITIES | {"next_job": _NEXT_JOBS.split(), "hosts": ["one", "two"]}
"""The choices that only in_use.py draws. With ``next_job=usual``, ``machines`` alone says where the next job runs."""
_FULL_HOST = {
    "room": "default 0.5 1.2 2.2 many",
    "disk": "fast slow",
    "save_every": "default 0.5 1.5",
    "killed_write": "no yes",
    "peak": "no late",
}
FULL_HOST = {name: values.split() for name, values in _FULL_HOST.items()}
"""The choices that only full_host.py draws. Each makes the state large, and ``room`` is in copies of that."""
_OF_LOADERS = "usual sampler random_sampler batch_sampler augmented stream endless_stream file_stream memmap_dataset"
_WITHOUT_LOADER = "endless_generator file_generator memmap_shards memmap_windows text_file binary_file"
_WIDE_DATA = {
    "compares_batches": "no yes",
    "source": f"{_OF_LOADERS} {_WITHOUT_LOADER}",
    "reading": "iteration readline read",
    "iterator": "no before_loop epoch_before kept",
    "prefetch": "no class_1 class_2 generator_1 generator_2",
    "loader_generator": "no yes",
    "evaluation_data": "no loader sampler augmented kept",
    "randomness": "global_torch global_numpy global_random torch numpy random_state random",
}
WIDE_DATA = {name: values.split() for name, values in _WIDE_DATA.items()}
"""The choices that only wide_data.py draws. ``randomness`` is the generator of the script's own samplers and data."""
_WIDE_DATA_OF_TRAINERS = WIDE_DATA | {
    "source": _OF_LOADERS.split(),
    "evaluation_data": ["no", "loader", "sampler", "augmented"],
    **{name: WIDE_DATA[name][:1] for name in ("reading", "iterator", "prefetch")},
}
IN_A_JOB = ["code_in_job", "config_in_job"]
"""The changes that a user makes while a job runs."""
BETWEEN_JOBS = ["comment", "more_epochs", "fresh_data", "grown_data", "rate", "seed", "code", "data", "variable"]
_HABITS = {
    "data_state": "no worker_cache worker_order relabelled resampled",
    "side_data": "no cycled cycled_kept dunder_next bound_next queue process many_files utf_16 csv_rows",
    "memory": "no replay_buffer frozendict t_strings function",
    "top": "no pseudo_labels goal",
    "change": " ".join(["no", *IN_A_JOB, *BETWEEN_JOBS]),
}
HABITS = {name: values.split() for name, values in _HABITS.items()}
"""The choices that only habits.py draws."""
_HABITS_OF_TRAINERS = HABITS | {
    "data_state": ["no", "worker_cache", "worker_order", "relabelled"],
    "side_data": ["no"],
    "top": ["no"],
    "change": [change for change in HABITS["change"] if change != "more_epochs"],
}
PACKAGES = {"parquet": "pyarrow", "hdf5": "h5py"}
"""What the writers of a format need beyond the extra ``dev``."""
START_METHODS = ["fork", "forkserver"]
"""How a loader starts its workers. The first is Python's default up to 3.13, and the second from 3.14 on.

A fork server imports torch again for each start of each rank, so fewer seeds draw it.
"""
_OF_ALL_TRAINERS = {"trainer": list(TABLES), "rollback": ["short", "long"], "start_method": START_METHODS}
_OF_ALL_TRAINERS |= OUTPUTS | FILE_HABITS | IN_USE | FULL_HOST
_OF_TABLES = {
    name: list(dict.fromkeys(value for table in TABLES.values() for value in table.get(name, ())))
    for name in itertools.chain(*TABLES.values())
}
CHOICES = _OF_ALL_TRAINERS | _OF_TABLES | WIDE_DATA | HABITS
"""The first value of each choice is the plainest."""
PLAIN = {name: values[0] for name, values in CHOICES.items()}

_FILES = ("text_file", "binary_file")
_SECOND_JOB = "machines failure=sigterm second_failure=sigterm"
_NO_CLOSURE = "scaler accumulation optimizers"
_CONFLICTS = {
    "closure": _NO_CLOSURE,
    # L-BFGS needs a closure, and ranks with different losses would call it different numbers of times.
    "optimizer=LBFGS": f"{_NO_CLOSURE} parallelism",
    "optimizer=SparseAdam": "clipping compile parallelism device",
    # A sharded model can't be copied with deepcopy, its checkpoints here are whole, and DTensor lacks some operators.
    "parallelism=fsdp2": "average=ema average=late_ema average=swa average=late_swa objects=teacher "
    "checkpoints=resumed scaler compile clipping=value optimizer=Adafactor second_optimizer=Adafactor "
    "optimizer=Rprop second_optimizer=Rprop",
    "parallelism=accelerate": "scaler",
    # With workers, such a loader gets a warning, and test_package_trials.py covers it.
    "data=endless": "parallelism=accelerate workers",
    "device=gpu": "compile",  # The simulated GPUs lack it.
    "checkpoints=resumed": "stages",
    "average=late_swa": "checkpoints=resumed",
    "early_stopping": "evaluation=no",
    "second_failure": "failure=no",
    # SIGTERM saves the current step, so nothing is repeated.
    "rollback=long": "failure=no failure=sigterm snapshots=frequent",
    "next_job": "failure=no",
    "machines=same": "next_job=kept next_job=emptied next_job=removed next_job=renamed next_job=returned hosts",
    "output=no": "next_job=linked next_job=emptied next_job=removed remarks",
    # The script itself would delete the remarks.
    "output=cleared": "remarks",
    "next_job=returned": "failure=exception second_failure=no second_failure=exception",
    # Its checkpoints have absolute paths, and it forgets its best ones if these change.
    "trainer=lightning": "next_job=moved next_job=copied next_job=linked",
    # Each host has its own disk, so rank 1 can't load what rank 0 has saved.
    "hosts": "parallelism=no device=gpu checkpoints=resumed",
    # The kill comes in the fsync of a periodic checkpoint.
    "killed_write": "save_every=default machines=bucket",
    # There is one mock container, and it would count the memory of simulated GPUs.
    "peak": "hosts device",
    "source": "data",
    **{f"source={source}": "workers loader_generator" for source in _WITHOUT_LOADER.split()},
    "reading": " ".join(["prefetch", *(f"source={each}" for each in WIDE_DATA["source"] if each not in _FILES)]),
    # These have a method that returns a batch.
    "iterator": "source=memmap_shards source=memmap_windows",
    "prefetch": "source=memmap_shards source=memmap_windows",
    "loader_generator": "data=generator data=endless",
    "evaluation_data": "evaluation=no",
    # torch can't send a dataset that has a torch.Generator to a worker.
    "start_method=forkserver": "randomness=torch",
    "data_state": "data source",
    "data_state=worker_cache": "workers=no workers=yes",
    "data_state=worker_order": "workers=no workers=yes",
    "trainer=transformers": "data_state=relabelled",
    # changes.py knows only one working directory.
    "change": " ".join(["failure=no", "machines", "foreign_line", "shell", *IN_USE]),
    **{f"change={change}": "failure=sigterm second_failure=sigterm" for change in IN_A_JOB},
    **{f"change={change}": "second_failure=no second_failure=kill second_failure=exception" for change in BETWEEN_JOBS},
    # A job does not copy installed packages.
    "place=package": "change=code_in_job",
    # The first stage would have ended with the earlier number of epochs.
    "stages=in_turn": "change=more_epochs",
    "stages=in_a_loop": "change=more_epochs",
    "cut_save": "machines=same next_job hosts",
    "cut_save=periodic": "failure=no failure=exception failure=sigterm",
    "cut_save=emergency": "failure=no failure=exception failure=kill",
    # The next job has to find the same disk.
    "foreign_line": " ".join(["text_log=no", "machines", "shell", *IN_USE]),
    "foreign_line=after_sigterm": "failure=no failure=exception failure=kill",
    "foreign_line=after_kill": "failure=no failure=exception failure=sigterm",
    "shell": " ".join(["device", *IN_USE, *FULL_HOST]),
    **{f"shell={shell}": _SECOND_JOB for shell in WITHIN_A_JOB},
    "shell=rm_rf": "output=no output=numbered output=dated",
    # Each training needs a folder and a seed of its own.
    "shell=in_a_row": "output=no split",
}
"""What torch itself can't combine, or what means nothing. A bare name stands for all its values but the plainest."""


def _expanded(word: str) -> list[tuple[str, str]]:
    name, _, value = word.partition("=")
    return [(name, each) for each in ([value] if value else CHOICES[name][1:])]


CONFLICTS = {
    frozenset(pair)
    for word, others in _CONFLICTS.items()
    for other in others.split()
    for pair in itertools.product(_expanded(word), _expanded(other))
}


def _is_known(trainer: str, name: str, value: str) -> bool:
    if name in WIDE_DATA:
        return trainer == "no" or value in _WIDE_DATA_OF_TRAINERS[name]
    if name == "shell":
        return trainer == "no" or value == "no"
    if name in HABITS:
        return trainer == "no" or value in _HABITS_OF_TRAINERS[name]
    return name in _OF_ALL_TRAINERS or value in TABLES[trainer].get(name, [PLAIN[name]])


def is_valid(recipe: Recipe) -> bool:
    chosen = set(recipe.items())
    return all(_is_known(recipe["trainer"], *each) for each in chosen) and not any(map(chosen.issuperset, CONFLICTS))


def recipe_of(seed: int, **given: str) -> Recipe:
    """The seed's choices, overridden by the given ones, which may make the recipe invalid.

    With ``trainer="no"`` and ``rollback="short"``, a seed has the choices that it had in release 0.5.0, and a start
    method.
    """
    chance = random.Random(f"{seed} kind")
    trainers = chance.sample(list(TABLES), 4, counts=[2, 1, 1])
    wants_long, failure = chance.random() < LONG_SHARE, chance.choice(["kill", "exception"])
    fitting = (each for each in trainers if all(_is_known(each, *choice) for choice in given.items()))
    recipe = _drawn(seed, given.get("trainer") or next(fitting, "no"))
    start_method = random.Random(f"{seed} start method").choices(START_METHODS, [3, 1])[0]
    if (recipe | given)["workers"] != "no" and is_valid(recipe | given | {"start_method": start_method}):
        recipe["start_method"] = start_method
    long = recipe | {"rollback": "long", "snapshots": "rare", "failure": failure} | given
    is_long = given["rollback"] == "long" if "rollback" in given else wants_long and is_valid(long)
    return long if is_long else recipe | given


def outputs_of(seed: int) -> Recipe:
    """The seed's writers and machines, to give to `recipe_of`, with a failure that puts them to the test."""
    chance = random.Random(f"{seed} outputs")
    writer, second_writer = chance.sample(OUTPUTS["writer"], 2)
    machines = chance.choices(OUTPUTS["machines"], [2, 2, 1])[0]
    # A restart tests the writers, and only the end of a job leads to another machine.
    failure = chance.choice(["kill", "kill", "sigterm", "exception" if machines == "same" else "sigterm"])
    return {"writer": writer, "second_writer": second_writer, "machines": machines, "failure": failure}


def writers_in(recipe: Recipe) -> set[str]:
    return {recipe["writer"], recipe["second_writer"]} - {"no"}


def has_host_names(recipe: Recipe) -> bool:
    return recipe["hosts"] == "two" or recipe["next_job"] in ("renamed", "returned")


def is_full_host(recipe: Recipe) -> bool:
    return any(recipe[name] != PLAIN[name] for name in FULL_HOST)


def has_wide_data(recipe: Recipe) -> bool:
    return any(recipe[name] != PLAIN[name] for name in WIDE_DATA)


def has_habits(recipe: Recipe) -> bool:
    return any(recipe[name] != PLAIN[name] for name in HABITS)


def packages_for(recipe: Recipe) -> set[str]:
    return {package for kind, package in PACKAGES.items() if any(kind in writer for writer in writers_in(recipe))}


def _drawn(seed: int, trainer: str) -> Recipe:
    chance, table, recipe = random.Random(seed), TABLES[trainer], {"trainer": trainer}
    # The choices with the most conflicts come first, or some of their values would hardly ever be possible.
    for name in dict.fromkeys(["optimizer", "parallelism", *chance.sample(list(table), len(table))]):
        values = chance.sample(table[name], len(table[name]))
        recipe[name] = next(value for value in values if is_valid(recipe | {name: value}))
    return PLAIN | recipe


def described(recipe: Recipe) -> str:
    return " ".join(f"{name}={value}" for name, value in recipe.items() if value != PLAIN[name])


def from_description(text: str) -> Recipe:
    return PLAIN | dict(word.split("=") for word in text.split())


def _pairs(chosen: list[tuple[str, str]]) -> set[frozenset]:
    left_out = {"second_optimizer", "start_method", *OUTPUTS, *FILE_HABITS, *IN_USE, *FULL_HOST, *WIDE_DATA, *HABITS}
    chosen = [each for each in chosen if each[0] not in left_out]
    return {frozenset(pair) for pair in itertools.combinations(chosen, 2) if pair[0][0] != pair[1][0]}


def pairs_in(recipe: Recipe) -> set[frozenset]:
    """Both optimizers of a list count as a choice of ``optimizer``."""
    return _pairs([*recipe.items(), *[("optimizer", recipe["second_optimizer"])] * (recipe["optimizers"] != "one")])


def _pairs_of_trainer(trainer: str) -> set[frozenset]:
    known = [(name, value) for name, values in CHOICES.items() for value in values if _is_known(trainer, name, value)]
    return _pairs([each for each in known if each[0] != "trainer" or each[1] == trainer])


COMPATIBLE_PAIRS = set().union(*map(_pairs_of_trainer, TABLES)) - CONFLICTS


def covering_seeds(first: int, count: int) -> list[int]:
    """So many of the next ``25 * count`` seeds. Each one adds the most pairs of choices that are not covered yet."""
    recipes = {seed: recipe_of(seed) for seed in range(first, first + 25 * count)}
    bits = {pair: 1 << number for number, pair in enumerate(COMPATIBLE_PAIRS)}
    masks = {seed: sum(map(bits.get, pairs_in(recipe))) for seed, recipe in recipes.items()}
    seeds, covered = [], 0
    for _ in range(count):
        seeds.append(max(masks, key=lambda seed: (masks[seed] & ~covered).bit_count()))
        covered |= masks.pop(seeds[-1])
    return seeds
