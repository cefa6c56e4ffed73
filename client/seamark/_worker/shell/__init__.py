"""Keeps the shell script of ``seamark run --auto-resume -- COMMAND`` running while its training is restarted.

worker    runs the command through the holder, and exits with the shell's status
holder    the shell's parent, which joins each new worker to the stand-ins
stand_in  the process that the shell takes for its Python program
logs      keeps the shell's log files for the command's next job
link      the messages between these processes

A restart ends the worker and the program, which has the worker's mark. The others have the shell's mark, and stay:

    fork server ── worker ── holder ── shell ─┬─ tee
                                              └─ stand-in ── program
"""
