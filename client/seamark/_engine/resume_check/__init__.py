"""Checks each resume by comparing the steps that it repeats with their first execution.

recorder      observes a step: its losses, learning rates, batch and RNG state
stored_trace  keeps the records wherever the snapshots are, and finds them after a failure
comparison    the pure rules that turn two passes into a verdict
check         chooses the steps to record, and lets the ranks agree on the verdict
probe         after SIGTERM, lets the ranks run on until they have recorded a step
"""
