"""Checks each resume by comparing the steps that it repeats with their first execution.

recorder       observes a step: its state, batches, losses and gradients
samples        digests weights, gradients and optimizer states on their devices
step_effect    digests the weights and their copies before and after a step
batch_window   sums up the batches of each loader in a step
circumstances  asks the process about its machine, and about what no resume repeats
stored_trace   keeps the records wherever the snapshots are, and finds them after a failure
evidence       the pure rule that says whether a difference proves a resume wrong
losses         the pure rules that compare losses and gradients, and tell whether the run is deterministic
differences    the pure rules that compare all else
chances        the pure rules that find why a right run goes on as with another seed
comparison     the pure rules that turn two passes into a verdict
doubts         the pure rules for a difference that only a second resume can tell from noise
check          chooses the steps to record, and lets the ranks agree on the verdict
earlier_state  chooses a state that lets the verdict on an edit cover a whole step
probe          after SIGTERM, lets the ranks run on until they have recorded a step
"""
