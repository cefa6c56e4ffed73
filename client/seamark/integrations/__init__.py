"""Training frameworks that continue after a fault. Import only the module of the framework that you use.

``auto_resume`` waits for the script to import a framework. One that it supports has a ``*_loop`` module with
all that depends on its private names. That uses ``attached``, which takes snapshots in the framework's loop: of its
models and optimizers, and of its callbacks' ``attributes``, without the ``frozen`` weights of a pretrained model.
``deepspeed_engine`` has the state of DeepSpeed under transformers. ``own_loops`` is for a script without
a trainer. The modules with the frameworks' names are public.
"""
