"""A ``while`` loop in the module itself, which fetches ahead, adds up gradients, evaluates and keeps a log."""

import itertools

import torch
from parts import Noisy, build, finish

model, optimizer = build()
rows = Noisy().rows
log = open("log.txt", "w")  # noqa: SIM115
log.write("step,loss\n")
with open("evaluations.txt", "w") as file:
    file.write("first line\n")


def next_batch():
    return rows[torch.randint(len(rows), (4,))]


batch, step, best, smooth = next_batch(), 0, float("inf"), None
while True:
    optimizer.param_groups[0]["lr"] = 0.02 / (1 + step)
    if step % 4 == 0:
        with torch.no_grad():
            best = min(best, model.eval()(rows).square().mean().item())
        model.train()
        with open("evaluations.txt", "a") as file:
            print(step, best, file=file)
    for _ in itertools.repeat(None, 2):
        loss = model(batch).square().mean()
        batch = next_batch()
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    smooth = loss.item() if smooth is None else 0.9 * smooth + 0.1 * loss.item()
    print(step, smooth, sep=",", file=log)
    step += 1
    if step > 12:
        break
log.close()
with open("log.txt") as first, open("evaluations.txt") as second:
    finish(model, best, smooth, first.read(), second.read())
