import sys

import torch
from mmengine.evaluator import BaseMetric
from mmengine.model import BaseModel
from mmengine.runner import Runner
from toy import new_model, samples


class Model(BaseModel):
    def __init__(self):
        super().__init__()
        self.layers = new_model()

    def forward(self, inputs, labels, mode):
        loss = torch.nn.functional.cross_entropy(self.layers(inputs), labels)
        return {"loss": loss} if mode == "loss" else [loss]


class MeanLoss(BaseMetric):
    def process(self, _, outputs):
        self.results.append(outputs[0].item())

    def compute_metrics(self, results):
        return {"loss": sum(results) / len(results)}


def loader(shuffle):
    sampler = {"type": "DefaultSampler", "shuffle": shuffle}
    return {"dataset": samples, "batch_size": 4, "sampler": sampler, "collate_fn": {"type": "default_collate"}}


if (launcher := sys.argv[1]) != "none":
    # mmengine's own start of the ranks and its wrapper need GPUs.
    from mmengine.model import MMDistributedDataParallel

    torch.distributed.init_process_group("gloo")
Runner(
    Model() if launcher == "none" else MMDistributedDataParallel(module=Model()),
    "out",
    train_dataloader=loader(shuffle=True),
    train_cfg={"by_epoch": True, "max_epochs": 4},
    val_dataloader=loader(shuffle=False),
    val_cfg={},
    val_evaluator={"type": MeanLoss},
    optim_wrapper={"optimizer": {"type": "AdamW", "lr": 0.01}},
    param_scheduler=[{"type": "LinearLR", "by_epoch": False, "end": 30}, {"type": "MultiStepLR", "milestones": [2]}],
    default_hooks={"checkpoint": {"type": "CheckpointHook", "interval": 1, "max_keep_ckpts": 2, "save_best": "loss"}},
    custom_hooks=[{"type": "EMAHook", "momentum": 0.1}],
    randomness={"seed": 0},
    launcher=launcher,
).train()
