"""``shapes.py NAME``: loops as scripts write them. None of them knows of Seamark."""

import array
import collections
import copy
import itertools
import os
import queue
import random
import sys
import threading
import weakref

import numpy as np
import torch
from parts import Meter, Noisy, build, finish, update
from torch import nn
from torch.utils.data import DataLoader, Subset

best = None


def train_epoch(model, optimizer, loader, scale=1.0):
    model.train()
    meter = Meter()
    for number, batch in enumerate(loader):
        meter.add(update(optimizer, model(batch).square().mean() * scale / (1 + number)))
    return meter.mean


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    return sum(model(batch).square().mean() for batch in loader)


def epochs(**options):
    global best
    model, optimizer = build()
    schedule, history = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), []
    loader, held_out = DataLoader(Noisy(), 4, shuffle=True, **options), DataLoader(Noisy(8), 4, **options)
    for epoch in range(3):
        history.append({"epoch": epoch, "loss": train_epoch(model, optimizer, loader)})
        score = evaluate(model, held_out)
        best = score if best is None else min(best, score)
        schedule.step()
    finish(model, history, best)


class Logger:
    """As that of torchvision's references, which prints between two batches."""

    def __init__(self):
        self.meter = Meter()

    def log_every(self, loader):
        for batch in loader:
            yield batch
            self.line = f"{self.meter.mean:.3f}"


def logging_generator():
    model, optimizer = build()
    lines = []
    for _ in range(2):
        logger = Logger()
        for number, batch in enumerate(logger.log_every(DataLoader(Noisy(60), 4, shuffle=True))):
            logger.meter.add(update(optimizer, model(batch).square().mean() / (1 + number)))
        lines.append(logger.line)
    finish(model, lines)


def persistent_workers():
    epochs(num_workers=2, persistent_workers=True)


def curriculum():
    """The code at the begin of an epoch computes from the weights, and writes them to a file."""
    model, optimizer = build()
    data = Noisy(32)
    for epoch in range(3):
        torch.save(model.state_dict(), f"before-{epoch}.pt")
        with torch.no_grad():
            losses = model.eval()(data.rows).square().mean(1)
        loader = DataLoader(Subset(data, losses.argsort().tolist()), 4)
        train_epoch(model, optimizer, loader, scale=losses.mean().item())
    finish(model, [torch.load(f"before-{epoch}.pt")["0.bias"].tolist() for epoch in range(3)])


def teacher():
    model, optimizer = build()
    average, hidden, shadow = None, torch.zeros(4, 4), {key: p.data.clone() for key, p in model.named_parameters()}
    replay, recent, seen = np.zeros((64, 4), np.float32), collections.deque(maxlen=3), array.array("d")
    for step in range(14):
        if step == 3:
            average = copy.deepcopy(model).eval().requires_grad_(False)
        replay[step] = np.random.rand(4)
        inputs = hidden.detach() + torch.from_numpy(replay[np.random.randint(step + 1, size=4)])
        hidden = model(inputs)
        recent.append(update(optimizer, (hidden - (average(inputs) if average else 0)).square().mean()))
        seen.append(sum(recent))
        for key, weight in model.named_parameters():
            shadow[key].data.lerp_(weight.data, 0.1)
        for own, weight in zip(average.parameters(), model.parameters(), strict=True) if average else ():
            own.data.lerp_(weight.data, 0.5)
    finish(average, seen.tolist(), shadow["0.bias"].tolist())


def cycle(loader):
    while True:
        yield from loader


class Trainer:
    def __init__(self):
        self.model, self.optimizer = build()
        self.first = DataLoader(Noisy(), 4, shuffle=True)
        self.endless = cycle(DataLoader(Noisy(24), 4, shuffle=True, num_workers=1))
        self.step = 0

    def run(self):
        batches = iter(self.first)
        while self.step < 24:
            try:
                batch = next(batches)
            except StopIteration:
                batches = iter(self.first)
                batch = next(batches)
            update(self.optimizer, self.model(batch + next(self.endless)).square().mean())
            self.step += 1
        else:
            finish(self.model)


def by_hand():
    Trainer().run()


def two_loops_in_an_epoch():
    model, optimizer = build()
    critic = nn.Linear(4, 1)
    other, means = torch.optim.SGD(critic.parameters(), 0.1, momentum=0.9), []
    for _ in range(3):
        for number, batch in enumerate(DataLoader(Noisy(), 4, shuffle=True)):
            update(other, critic(batch).square().mean())
            if number == 5:
                break
        means.append(train_epoch(model, optimizer, DataLoader(Noisy(16), 4), critic.bias.item()))
    finish(model, means)


def folds():
    """Each turn has a new model, and the last one learns from the weights of the others."""
    results = []
    for fold in range(3):
        model, optimizer = build(fold)
        for _ in range(2):
            train_epoch(model, optimizer, DataLoader(Noisy(12), 4, shuffle=True), 1 + sum(results))
        results.append(evaluate(model, DataLoader(Noisy(8), 4)).item())
        weight = weakref.ref(model[0].weight)
        del model, optimizer
        assert weight() is None, "the next fold would need the memory twice"
    finish(nn.Identity(), results)


def new_optimizer_in_each_epoch():
    model, _ = build()
    for epoch in range(3):
        optimizer = torch.optim.Adam(model.parameters(), lr=0.02 / (1 + epoch))
        train_epoch(model, optimizer, DataLoader(Noisy(16), 4, shuffle=True))
    finish(model)


def shuffled_list():
    model, optimizer = build()
    pairs = [(torch.randn(4, 4), number) for number in range(300)]
    for _ in range(3):
        random.shuffle(pairs)
        for inputs, number in pairs[:5]:
            update(optimizer, model(inputs).mean() * number)
    finish(model)


def own_checkpoint():
    model, optimizer = build()
    first = 0
    if os.path.exists("own.pt"):
        saved = torch.load("own.pt")
        model.load_state_dict(saved["model"]), optimizer.load_state_dict(saved["optimizer"])
        first = saved["epoch"] + 1
    for epoch in range(first, 3):
        train_epoch(model, optimizer, DataLoader(Noisy(16), 4, shuffle=True), 1 + epoch)
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}, "own.pt")
        evaluate(model, DataLoader(Noisy(8), 4))
    finish(model)


def kept_state_dicts():
    """One goes on changing with the optimizer, and its deep copy does not."""
    model, optimizer = build()
    for step in range(16):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        if step == 0:
            shallow = optimizer.state_dict()
            deep, tensors = copy.deepcopy(shallow), dict(shallow["state"][0])
    entries = (shallow["state"][0], deep["state"][0], tensors)
    finish(model, [value.tolist() for entry in entries for value in entry.values()])


class Lookahead(torch.optim.Optimizer):
    def __init__(self, inner):
        self.inner, self.param_groups, self.state, self.count = inner, inner.param_groups, inner.state, 0
        self.slow = [weight.detach().clone() for weight in inner.param_groups[0]["params"]]

    def zero_grad(self):
        self.inner.zero_grad()

    def step(self):
        self.inner.step()
        self.count += 1
        for slow, weight in zip(self.slow, self.param_groups[0]["params"], strict=True) if self.count % 3 == 0 else ():
            weight.data.copy_(slow.lerp_(weight.data, 0.5))


def wrapped_optimizer():
    model, inner = build()
    optimizer = Lookahead(inner)
    for step in itertools.count():
        optimizer.param_groups[0]["lr"] *= 0.9
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        if step == 12:
            finish(model)
            return


def late_first_update():
    """As in reinforcement learning, the first episodes only collect."""
    model, optimizer = build()
    memory = collections.deque(maxlen=50)
    for episode in range(8):
        for _ in itertools.count():
            memory.append((torch.randn(4), episode))
            if len(memory) > 16:
                update(optimizer, model(torch.stack([row for row, _ in random.sample(memory, 4)])).square().mean())
            if random.random() < 0.25:
                break
    finish(model)


def compiled():
    model, optimizer = build()

    @torch.compile(backend="eager", fullgraph=True)
    def loss_of(batch):
        for layer in (model[0], model[3]):
            batch = layer(batch)
        return batch.square().mean()

    @getattr(torch.jit, "script", lambda function: function)  # torch 2.16 has no TorchScript.
    def doubled(batch: torch.Tensor) -> torch.Tensor:
        for _ in range(2):
            batch = torch.add(batch, batch)
        return batch

    for batch in DataLoader(Noisy(), 4, shuffle=True):
        update(optimizer, loss_of(doubled(batch)))
    finish(model)


# --- what can't be restored --------------------------------------------------------------------------------


def slices_of_a_generator():
    model, optimizer = build()
    stream = (torch.full((4, 4), float(number)).sin() + torch.eye(4) for number in itertools.count())
    for _ in range(3):
        for batch in itertools.islice(stream, 4):
            update(optimizer, model(batch).square().mean())
    finish(model)


def batches_from_a_queue():
    model, optimizer = build()
    batches = queue.Queue()
    for batch in torch.randn(12, 4, 4):
        batches.put(batch)
    for _ in range(12):
        update(optimizer, model(batches.get()).square().mean())
    finish(model)


def hidden_counter():
    model, optimizer = build()
    hidden = threading.local()
    hidden.count = 0
    for _ in range(12):
        hidden.count += 1
        update(optimizer, model(torch.randn(4, 4) * hidden.count).square().mean())
    finish(model)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
