"""The read-only ``seamark`` commands. Each is in a module of the same name, and some have helper modules.

    status     status_tables draws the report, and watch waits for changes
    why        history gets the records, why_output prints them, and perfetto writes them as a trace
    report     report_output writes tables, JSON and CSV
    events, logs, manifest

Data shared with the web page is computed in ``seamarkd.views``.
"""
