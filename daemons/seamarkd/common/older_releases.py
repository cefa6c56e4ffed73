"""Reads the sentences of releases up to 0.6.0, whose messages and records have no codes.

No other module decides anything by the words of a sentence. Each function here leaves a message with codes as it is.
"""

from __future__ import annotations

# --- what ranks, agents and lighthouses have reported --------------------------------------------------------


# --- (end of reports) ----------------------------------------------------------------------------------------
#
#
#
# --- what coordinators have decided --------------------------------------------------------------------------
