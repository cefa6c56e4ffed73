from pathlib import Path

import torch
import torch.distributed as dist
from megatron.energon import WorkerConfig, get_savable_loader, get_train_dataset, get_val_dataset

dist.init_process_group("gloo")
torch.manual_seed(0)
layers = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Dropout(0.1), torch.nn.Linear(3 * 8 * 8, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())
workers = WorkerConfig.default_worker_config(num_workers=2)
shuffling = {"shuffle_buffer_size": 20, "max_samples_per_sequence": 5}
loader = get_savable_loader(get_train_dataset("data/shards", batch_size=4, worker_config=workers, **shuffling))
validation = get_savable_loader(get_val_dataset("data/shards", batch_size=4, worker_config=workers), limit=2)


def loss_of(batch):
    lengths = torch.tensor([[len(caption) / 30] for caption in batch.caption])
    return torch.nn.functional.mse_loss(model(batch.image), lengths)


step = 0
checkpoint = Path(f"out/rank{workers.rank}.pth")
checkpoint.parent.mkdir(exist_ok=True)
if checkpoint.exists():
    saved = torch.load(checkpoint, weights_only=False)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    loader.restore_state_rank(saved["loader"])
    step = saved["step"]

with loader, validation:
    for batch in loader:
        loss_of(batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        if step % 25 == 0:
            model.eval()
            with torch.no_grad():
                losses = [loss_of(each).item() for each in validation]
            model.train()
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step, "losses": losses}
            torch.save(state | {"loader": loader.save_state_rank()}, checkpoint)
        if step == 80:
            break
dist.destroy_process_group()
