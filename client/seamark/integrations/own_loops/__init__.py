"""``--auto-resume`` for a script with a loop of its own, of which no line changes.

``rewriting`` gives the loops in the user's files a call of ``hooks``, which imports no torch. ``tracker`` follows the
loops that run, each as a ``level``, until an optimizer steps in them. Then ``training`` takes snapshots, and leads a
new process back through these loops. ``index`` tells that process which loops to stop at, ``iterators`` follows
``next()``, ``files`` keeps the script's logs, and ``replay_check`` compares a repeated step with its first time.
"""
