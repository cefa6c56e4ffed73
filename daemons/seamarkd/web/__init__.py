"""``seamark-web``, a read-only web UI for the cluster or for a standalone job.

    HTTP            main starts the server with the routes of application; live sends the changes of open pages
    access control  access, token, visitors
    the daemons     suite_view asks one of the targets over a daemon_link, and keeps shared_answers and recent_faults
    the pages       overview, job_view with its two charts, node_view, time_view, log_text and tones are pure;
                    rendering fills the templates

Data that the CLI also displays is computed in ``seamarkd.views``.
"""
