"""Internal helpers that don't import torch. Every other part of Seamark may import them.

Processes and the kernel: ``cgroups``, ``container_init``, ``exit_code_file``, ``marks``, ``open_files``,
``own_descriptor``, ``proc``, ``scheduling``, ``system_calls``, ``timers`` and ``allowance``.

Loading, identifying and patching code: ``after_import``, ``code_copy``, ``kept_sources``, ``logger_packages``,
``main_script``, ``patch_table``, ``patching``, ``source_files`` and ``user_code``.

Settings and errors: ``environment``, ``exceptions``, ``ignored_arguments``, ``job_settings``, ``ladder``,
``nccl_files``, ``setting_types``, ``transitions``, ``unknown_variables`` and ``value_checks``.

Proofs of a secret between two processes: ``proofs``.

Files and text: ``disk_space``, ``files``, ``hostnames``, ``passwords``, ``printable``, ``script_files``,
``secret_texts``, ``secret_values``, ``shell``, ``shortening``, ``shown_paths``, ``text_files`` and ``urls``.
"""
