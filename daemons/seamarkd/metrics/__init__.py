"""The daemons' metrics for Prometheus.

``catalogue`` lists them, the module measures of each daemon has their values, and ``page`` serves them.
"""
