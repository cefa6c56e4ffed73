import torch
import torch.distributed as dist
from monai import data, engines, handlers, losses, transforms
from monai.networks.nets import UNet
from monai.utils import set_determinism

# With another method, the loader's worker would run this whole script.
torch.multiprocessing.set_start_method("fork")
dist.init_process_group("gloo")
set_determinism(0)
samples = [{"image": image, "label": (image > 0.5).float()} for image in torch.rand(48, 1, 16, 16)]
augment = transforms.Compose([transforms.RandFlipd(["image", "label"], 0.5), transforms.RandGaussianNoised("image", 1)])
dataset = data.CacheDataset(samples, augment)
loader = data.DataLoader(dataset, batch_size=2, sampler=data.DistributedSampler(dataset), num_workers=1)
model = torch.nn.parallel.DistributedDataParallel(UNet(2, 1, 1, (4, 8), (2,), dropout=0.1))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
evaluator = engines.SupervisedEvaluator(
    "cpu",
    data.DataLoader(data.Dataset(samples[:4]), batch_size=2),
    model,
    postprocessing=transforms.AsDiscreted("pred", threshold=0.0),
    key_val_metric={"dice": handlers.MeanDice(output_transform=handlers.from_engine(["pred", "label"]))},
)
trainer = engines.SupervisedTrainer("cpu", 4, loader, model, optimizer, losses.DiceLoss(sigmoid=True))
handlers.LrScheduleHandler(torch.optim.lr_scheduler.StepLR(optimizer, 2)).attach(trainer)
handlers.ValidationHandler(1, evaluator).attach(trainer)
if dist.get_rank() == 0:
    board = handlers.TensorBoardStatsHandler(log_dir="out", output_transform=handlers.from_engine("loss", first=True))
    board.attach(trainer)
handlers.CheckpointSaver("out", {"model": model, "optimizer": optimizer}, save_interval=1, n_saved=2).attach(trainer)
handlers.CheckpointSaver("out/best", {"model": model}, save_key_metric=True).attach(evaluator)
trainer.run()
dist.destroy_process_group()
