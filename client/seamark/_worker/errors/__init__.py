"""Reports exceptions, and what may have caused them.

``error_report`` turns one into text. ``training_errors`` adds the ``suspects`` of a resume and the
``likely_variables``. ``hook_errors`` keeps Seamark's own errors from ending a healthy run. ``peer_errors`` delays an
error that another rank has caused.
"""
