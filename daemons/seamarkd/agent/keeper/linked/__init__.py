"""Links to the files of the client that the keeper needs, because the job's interpreter needn't have Seamark.

A wheel has copies in their place. They stay in one folder, since they import each other by relative imports.

    code_copy       making the job's copy of Seamark
    source_files    writing the log of the user's files that a worker runs
    own_descriptor  programs that a worker starts don't get the job's memory
    torch_threads   waiting for torch's threads at the end
    init_again      a second `init_process_group` of a script
    system_calls    pidfds and files in memory
"""
