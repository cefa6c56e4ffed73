"""The interface through which a training loop reports to its worker.

``call`` defines it, ``unwrapped_loops`` implements it without the wrapper, and ``running_calls`` finds the current one.
``frameworks`` clears the process groups that frameworks cache between two calls.
"""
