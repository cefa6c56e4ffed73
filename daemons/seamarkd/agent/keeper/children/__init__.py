"""Code that runs in the children of the fork server (the keeper), from fork or exec until exit.

child_process  fork and exec
worker         running a script as `__main__`
stderr_copy    noting which parts of a worker's log are its stderr
store          the TCPStore's server
"""
