"""Trains with Megatron-Core, and knows nothing of Seamark. ``tiny_gpt`` explains the arguments."""

import tiny_gpt as gpt

gpt.join_ranks()
chunks, optimizer, schedule = gpt.build()
consumed, losses = 0, gpt.evaluate(chunks)
gpt.set_hooks(chunks, on=False)
for step in range(gpt.STEPS):
    losses += gpt.train_step(chunks, optimizer, schedule, consumed)
    consumed += gpt.samples_of_a_step()
    if step == 0:
        gpt.set_hooks(chunks, on=True)
    if step % 5 == 0:
        losses += gpt.evaluate(chunks)
gpt.write_result(chunks, consumed, losses)
