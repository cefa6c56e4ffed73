"""Checks each resume by comparing the steps that it repeats with their first execution.

recorder      observes a step: its state, batches, losses and gradients
samples       digests weights, gradients and optimizer states on their devices
batch_window  sums up the batches of each loader in a step
stored_trace  keeps the records wherever the snapshots are, and finds them after a failure
comparison    the pure rules that turn two passes into a verdict
losses        the pure rules that tell what losses and gradients prove
check         chooses the steps to record, and lets the ranks agree on the verdict
probe         after SIGTERM, lets the ranks run on until they have recorded a step
"""
