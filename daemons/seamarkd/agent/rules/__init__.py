"""The agent's decision logic: pure rules that use no sockets, processes or clocks.

``core`` handles each message and returns ``effects``. ``workers`` decides which workers to start, stop or replace, and
``hang`` decides when a worker is hung. ``spares`` decides which fork servers stand by for other nodes' jobs, and when
ranks move to a spare. ``reports`` resends reports that the other daemons have not acknowledged. ``waiting`` decides
when a job that waits for another host is saved.
"""
