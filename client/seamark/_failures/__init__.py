"""Rules that classify failures and decide whether a restart can help, shared by workers and daemons."""
