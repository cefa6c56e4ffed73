"""The nodes of jobs: which node and GPU a rank gets (``placement``, ``gpus``), and when (``queue``, ``priorities``).

``expected_hosts`` and ``silent_hosts`` say which nodes a job waits for, ``links`` and ``quarantine`` which it leaves,
and ``spares`` which are kept warm. ``name_claims`` says which host has a node's name, and ``node_states`` describes it.
"""
