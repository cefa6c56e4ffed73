"""The training of ``own_loop.py`` with ``seamark.track``."""

import tiny_gpt as gpt

import seamark

gpt.join_ranks()
chunks, optimizer, schedule = gpt.build()
state = seamark.track("ckpt", model=chunks, optimizer=optimizer, schedule=schedule, max_overhead=None)
consumed, losses = 0, gpt.evaluate(chunks)
gpt.set_hooks(chunks, on=False)
for step in state.steps(gpt.STEPS):
    losses += gpt.train_step(chunks, optimizer, schedule, consumed)
    consumed += gpt.samples_of_a_step()
    if step == 0:
        gpt.set_hooks(chunks, on=True)
    if step % 5 == 0:
        losses += gpt.evaluate(chunks)
gpt.write_result(chunks, consumed, losses)
