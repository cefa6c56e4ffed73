"""Integrations that let training frameworks resume after a failure.

The modules named after frameworks are public. Import only the module for the framework that you use.

``auto_resume`` waits for the script to import a framework. Each supported framework has a ``*_loop`` module that
contains all uses of its private APIs. These modules use ``attached`` to take snapshots inside the framework's loop. A
snapshot includes models, optimizers and the ``attributes`` of callbacks, but not the ``frozen`` weights of a pretrained
model. ``deepspeed_engine`` handles DeepSpeed state under transformers, and ``own_loops`` handles custom loops that use
no trainer.
"""
