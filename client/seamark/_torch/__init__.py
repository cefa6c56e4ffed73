"""The only package that uses torch's private names: tensors, modules, DDP, process groups, NCCL, GPUs, aborts."""
