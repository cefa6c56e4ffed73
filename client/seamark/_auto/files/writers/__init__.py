"""Continues, keeps or names the script's files that are no plain logs.

open_files      asks Linux which files are open for writing
writings        the events that say which writer has a file
streams         keeps both parts of a file whose writer can't be continued
updates         restores small files that change in place
arrays          finds the large mapped arrays to which a repeated step would add twice
first_versions  keeps such a file as it was before a step first reopened it
last_versions   finds another writer of such a file
databases       reads and replaces an SQLite database
rewrites        finds a growing file that the resumed script rewrites without its earlier content
of_process      sorts one process's files into these kinds
"""
