"""The keeper: the parent process of all workers of one job on one node.

    <the job's python> keeper/__main__.py --socket PATH --job NAME [--linger SECONDS] [--preload MODULE,...]

The keeper has the job's modules loaded and runs no second thread, so it can fork a worker at any time. It lives on when
its agent ends, and keeps the exit codes. An agent connects to its unix socket, and asks it to start, signal and list
processes, and to stop. The keeper reports every exit until the agent acknowledges it. Each packet is one JSON object,
with file descriptors where the table says so. A request that is too long for a packet is sent as a file, whose
descriptor comes with a short packet.

    request                                         answer, with the request's id
    hello {epoch}                                   ready {pid, modules, forks, culprit, reason, code, ...}
    start {slot, incarnation, kind, env, log, ...}  started {pid, start_time, ...} + pidfd, progress page
      kind worker: {argv, module, cwd, num_threads, cpus, held, stdin}
      kind store: {host, port}
    release {slot, incarnation}                     released; a worker started as held waits for it, and each worker
                                                    waits until earlier ones have left no processes (`cleanup`)
    signal {slot, incarnation, signum, group}       signalled {reached}
    list                                            known {...} + pidfd, progress page; ...; listed {count}
    acknowledge {slot, incarnation}                 acknowledged
    stop {grace, final, hasty}                      stopped {left}; after a final stop the keeper ends
    imports                                         imports + a file with a worker's imports, unless it is importing
    warm {workers, imports}                         warming; spares for workers that may come make these imports
    spares                                          spares {ready}
    any                                             error {code, error}
    (not requested)                                 exited {slot, incarnation, status, core, at, ...}; for a failure
                                                    as soon as the script is over, and again if a destructor hangs
    (not requested)                                 superseded {epoch}
    (not requested)                                 error {code: unexpected, error}; the keeper ends after it

Agents and keepers of different releases work together, so packets and command lines keep their format.

The keeper is started by path in the job's interpreter, which needn't have Seamark. So its modules import only the
standard library and, by relative imports, each other. Importing them must not start a thread or create a ZeroMQ socket:
neither works after a fork. The keeper knows nothing of ranks, restarts and policies, makes no network connection, and
never uses a GPU. On SIGHUP, it creates its socket again if that was removed.

    program         the command line
    loop            the event loop: requests, exits, deadlines
    connection      the keeper's socket and the packets
    requests        reading the values in a request
    records         the processes that were started, and their progress pages
    launch          starting a worker or a store
    spares          the process of each rank that waits to replace its worker
    import_recorder a worker describes its imports, up to the first one whose time matters
    import_ahead    its spare repeats them
    import_log      the memory with that description
    foreign_imports that description on its way to the spares of a warm node
    child_process   fork and exec
    preload         importing modules before workers start; whether workers can be forked then
    job_code        the job's copy of Seamark, and the log of the user's files that workers run
    code_copy       making that copy; a link to `seamark._base.code_copy`
    source_files    writing that log; a link to `seamark._base.source_files`
    memory          the job's memory on this node, which outlives workers, keepers and agents
    own_descriptor  programs that a worker starts don't get that memory; a link to `seamark._base.own_descriptor`
    worker          running a script as `__main__`
    torch_threads   waiting for torch's threads at the end; a link to `seamark._base.torch_threads`
    stderr_copy     noting which parts of a worker's log are its stderr
    endings         workers whose script is over, while their destructors run
    huge_pages      pages of 2 MiB for what a worker allocates
    first_import    thread counts and variables that a script sets before it imports torch
    init_again      a second `init_process_group` of a script; a link to `seamark._base.init_again`
    store           the TCPStore's server
    cleanup         which processes have to end, before a worker runs and at a stop
    marks           finding all processes that a worker has started
    processes       /proc and signals
    system_calls    pidfds and files in memory; a link to `seamark._base.system_calls`
"""
