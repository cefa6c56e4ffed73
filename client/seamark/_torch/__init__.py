"""torch below its public names: process groups, NCCL, GPUs, aborts."""
