"""``without_private_names.py transformers|lightning|deepspeed [NAMES]``: releases with one name changed.

The names are the framework's private ones that Seamark's integration has in its code. For each, a forked process gives
the name another spelling in all of the framework's code, so that the framework itself still works. Then it trains with
``--auto-resume``, and prints a line of JSON with the name, the notes and the weights.
"""

import gc
import json
import logging
import os
import re
import sys
import tempfile
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import torch

import seamark

KIND = sys.argv[1]
PACKAGES = {"lightning": ("lightning", "torchmetrics")}.get(KIND, (KIND,))
PUBLIC = {
    "transformers": {"speed_metrics", "skip_first_batches", "get_resumed_dataloader", "current_flos"},
    "deepspeed": {"global_samples", "micro_steps", "bit16_groups", "update_lp_params", "real_dp_process_group"},
}
"""These have no underscore, but they are not documented either."""

if KIND == "lightning":
    import lightning.pytorch as lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)

        def training_step(self, batch):
            self.log("loss", loss := self.layer(batch).square().mean(), on_epoch=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    def train():
        trainer = lightning.Trainer(max_epochs=2, enable_progress_bar=False, enable_model_summary=False)
        trainer.fit(model := Module(), torch.utils.data.DataLoader(torch.randn(4, 2), 2))
        return model

else:
    from transformers import Trainer, TrainingArguments

    if KIND == "deepspeed":
        import deepspeed  # noqa: F401

    class Model(torch.nn.Linear):
        def forward(self, inputs, labels):
            return {"loss": (super().forward(inputs) - labels).square().mean()}

    def train():
        rows = [{"inputs": row, "labels": row[:1]} for row in torch.randn(4, 2)]
        options = {"use_cpu": True, "max_steps": 4, "save_steps": 2, "per_device_train_batch_size": 2}
        if KIND == "deepspeed":
            os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
            torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
            batches = {"train_batch_size": "auto", "comm": {}, "zero_optimization": {"stage": 2}}
            options |= {"deepspeed": batches, "use_cpu": False, "save_strategy": "no"}
        arguments = TrainingArguments("out", report_to="none", disable_tqdm=True, **options)
        Trainer(model := Model(2, 1), arguments, train_dataset=rows).train()
        return model


def codes_in(code):
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from codes_in(inner)


def renamed(code, old):
    def new(value):
        if isinstance(value, CodeType):
            return renamed(value, old)
        return f"{old}_now" if isinstance(value, str) and value == old else value

    return code.replace(co_names=tuple(map(new, code.co_names)), co_consts=tuple(map(new, code.co_consts)))


def rename(old):
    for function in FUNCTIONS:
        if any(old in code.co_names or old in code.co_consts for code in codes_in(function.__code__)):
            function.__code__ = renamed(function.__code__, old)
    for owner in OWNERS:
        if old in vars(owner):
            setattr(owner, f"{old}_now", vars(owner)[old])
            delattr(owner, old)


def try_without(name):
    from seamark._auto.install.process import install
    from seamark._auto.install.script import begin_script
    from seamark._auto.loops import importing

    notes = []
    (handler := logging.Handler()).emit = lambda record: notes.append(record.getMessage())
    logging.getLogger("seamark").addHandler(handler)
    if name != "plain":
        rename(name)
        os.environ["SEAMARK_AUTO_RESUME"] = "1"
        install()
        # A trainer that its adapter does not fit is compiled again from its source, which has the old name.
        rewritten = importing.rewritten

        def rewritten_and_renamed(*arguments, **named):
            code, sites = rewritten(*arguments, **named)
            return code and renamed(code, name), sites

        importing.rewritten = rewritten_and_renamed
    with tempfile.TemporaryDirectory() as place:
        os.chdir(place)
        if name != "plain":
            begin_script(sys.argv)
        torch.manual_seed(0)
        weights = [weight.tolist() for weight in train().parameters()]
    print(f"\n{json.dumps({'name': name, 'notes': notes, 'weights': weights})}", flush=True)


def is_of_framework(module):
    return str(module).partition(".")[0] in PACKAGES


def in_child(action, *arguments):
    if not (child := os.fork()):
        try:
            action(*arguments)
        except BaseException:
            sys.excepthook(*sys.exc_info())
        os._exit(0)
    os.waitpid(child, 0)


torch.set_num_threads(1)
torch.optim.SGD([torch.zeros(1)])
THINGS = gc.get_objects()
FUNCTIONS = [thing for thing in THINGS if type(thing) is FunctionType and is_of_framework(thing.__module__)]
OWNERS = [thing for thing in THINGS if issubclass(type(thing), type) and is_of_framework(vars(thing).get("__module__"))]
OWNERS += [module for name, module in sys.modules.items() if is_of_framework(name) and type(module) is ModuleType]
KNOWN = {name for function in FUNCTIONS for code in codes_in(function.__code__) for name in code.co_names}
ADAPTER = {
    "transformers": "trainers/transformers.py",
    "deepspeed": "deepspeed/engine.py",
}.get(KIND, f"trainers/{KIND}/*.py")
SOURCE = "".join(map(Path.read_text, Path(seamark.__file__).with_name("_auto").glob(ADAPTER)))
assert SOURCE, f"{ADAPTER} has moved"
USED = set(re.findall(r"""(?:(?<!self)(?<!seamark)\.|["( ](?=\w+["=]))(_[A-Za-z]\w+)""", SOURCE)) & KNOWN
gc.freeze()
for name in ["plain", "no_name", *(sys.argv[2:] or sorted(USED | PUBLIC.get(KIND, set())))]:
    print(f"\ntrying {name}", flush=True)
    in_child(try_without, name)
