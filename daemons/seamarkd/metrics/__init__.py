"""The daemons' Prometheus metrics.

``catalogue`` lists the metrics, each daemon's measures module computes their values, and ``page`` serves them.
"""
