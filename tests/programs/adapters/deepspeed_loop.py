"""A custom loop around ``deepspeed.initialize``, with ZeRO 2."""

import deepspeed
import torch
from small_training import EPOCHS, Net, evaluate, finish, make_loader, make_optimizer

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would need a compiler
deepspeed.init_distributed("gloo")
loader, (optimizer, scheduler), history = make_loader(), make_optimizer(model := Net()), []
zero = {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": zero}
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)
for epoch in range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for rows in loader:
        engine.backward(engine(rows)["loss"])
        engine.step()
    history.append(evaluate(engine))
finish(model, history)
torch.distributed.destroy_process_group()
