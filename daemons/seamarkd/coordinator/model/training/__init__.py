"""What a job's training has saved (``saves``), and what a failure would cost it (``protection``).

``checks`` has the verdicts on resumes, and ``pace`` finds a slow rank. ``accounts`` and ``accounting`` say where the
time goes, for ``seamark report``.
"""
