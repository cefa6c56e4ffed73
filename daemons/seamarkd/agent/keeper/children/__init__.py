"""The processes that the keeper starts, from their fork or exec to their exit.

child_process  fork and exec
worker         running a script as `__main__`
stderr_copy    noting which parts of a worker's log are its stderr
store          the TCPStore's server
"""
