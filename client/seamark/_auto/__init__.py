"""Implements ``seamark run --auto-resume``: a restarted script continues the same *run*, without a change to its code.

A run starts with the first job of a command, and ends when the script finishes. Each layer imports only those below it:

install          installs the hooks in a process, and reports the start and the end of its script
trainers         the adapters for frameworks, which report events to a lifecycle
loops            the adapter for custom loops, which also protects a trainer that its own adapter does not fit
deepspeed        the state of a DeepSpeed engine, for both of them
adapters         what all adapters share, such as a training loop's entry in the run record
hooks            intercepts the script's files, loggers and compilers: classify, ask the policy, act
run              this process's run, which owns its phase
sync             copies the outputs to the checkpoint directory, and restores them on another machine
files            the policy for the script's files, and the code that carries it out
record           the run's identity, directory and history
phases           the phases of a run, and the pure table of their transitions

The layers from ``hooks`` down are loaded before the script, so they import torch only inside functions. The exception
is ``sync.dispatch``, which only adapters import.
"""
