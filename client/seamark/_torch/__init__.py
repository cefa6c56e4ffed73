"""The only package that uses PyTorch's private APIs: tensors, modules, DDP, process groups, NCCL, GPUs, aborts."""
