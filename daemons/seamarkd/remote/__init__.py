"""Clients through which commands, the web UI and the torchrun handler query the daemons.

client          requests and their answers
event_feed      the subscription to the lighthouse's events, which event_reader puts in order
addresses       whether something listens at an address, and on which host
zmtp_greeting   whether a listener uses keys
key_handshake   whether it accepts a key
errors          the errors that end a command, with their exit codes
"""
