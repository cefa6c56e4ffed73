"""Scripts that the tests run as processes: trainings, ported loops, and stand-ins for nodes and systemd."""
