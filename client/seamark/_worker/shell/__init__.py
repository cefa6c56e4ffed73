"""Keeps the shell script of ``seamark run --auto-resume -- COMMAND`` running while its training is restarted.

fork server ── worker                                    ends at each failure, like any worker
               holder ── shell ─┬─ tee                   stay, because they have the shell's mark
                                └─ stand-in ── program   the program has the worker's mark, and ends with it

worker    runs the command through the holder, and exits with the shell's status
holder    the shell's parent, which joins each new worker to the stand-ins
stand_in  the process that the shell takes for its Python program
link      the messages between them
"""
