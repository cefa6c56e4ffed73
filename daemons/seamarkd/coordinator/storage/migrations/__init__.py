"""Brings the coordinator's data of earlier releases into today's form. No other code knows these forms.

``tables`` migrates a database, ``jobs`` the record of a job, and ``incidents`` its incidents, which the history of a
run stores too. ``sentences`` finds the codes that earlier records lack. The records are plain JSON here, and all texts
are those of the releases that wrote them, so this package does not change when a class or a sentence does.

SQLite  PostgreSQL  Releases        What differs from today
======  ==========  ==============  ===============================================================================
1, 2    1           0.1.0 to 0.7.0  Codes are missing or implied by texts. Jobs name modules and variables of theirs.
3       2           later ones
"""
