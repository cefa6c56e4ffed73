"""The keeper: a fork server that is the parent process of all workers of one job on one node.

    <the job's python> keeper/__main__.py --socket PATH [--linger SECONDS] [--preload MODULE,...] --job NAME

The keeper has the job's modules loaded and runs no second thread, so it can fork a worker at any time. It keeps running
when its agent ends, and keeps the exit codes. An agent connects to its unix socket, and asks it to start, signal and
list processes, and to stop. The keeper reports every exit until the agent acknowledges it. Each packet is one JSON
object, with file descriptors where the table says so. A request that is too long for a packet is sent as a file, whose
descriptor comes with a short packet.

    request                                         answer, with the request's id
    hello {epoch}                                   ready {pid, modules, forks, culprit, reason, release, ...}
    start {slot, incarnation, kind, env, log, ...}  started {pid, start_time, ...} + pidfd, progress page
      kind worker: {argv, module, cwd, num_threads, cpus, held, stdin}
      kind store: {host, port}
    release {slot, incarnation}                     released; a worker started as held waits for it, and each worker
                                                    waits until earlier ones have left no processes (`cleanup`)
    signal {slot, incarnation, signum, group}       signalled {reached}
    list                                            known {...} + pidfd, progress page; ...; listed {count}
    acknowledge {slot, incarnation}                 acknowledged
    stop {grace, final, hasty, save}                stopped {left, unsaved}; a final stop waits for the `writer` and for
                                                    `slow_exits`, which it reports as saving. Then the keeper ends
    writer {env | grace | skip | waiting}           writer; sets its environment, starts it before a stop, ends it, or
                                                    starts and ends it for a job that waits for a host
    writer {unlimited}                              writer; lifts or restores its time limit. Without a limit, each
                                                    period of progress is reported to a stop as saving
    imports                                         imports + a file with a worker's imports, unless it is importing
    warm {workers, imports}                         warming; standby processes for expected workers make these imports
    spares                                          spares {ready}
    any                                             error {code, error}
    (not requested)                                 exited {slot, incarnation, status, core, at, ...}; for a failure
                                                    as soon as the script is over, and again if a destructor hangs
    (not requested)                                 gpu_wait {text}; what a restart or a stop waits for (`slow_exits`)
    (not requested)                                 superseded {epoch}
    (not requested)                                 error {code: unexpected, error}; the keeper ends after it

The keeper is started by path in the job's interpreter, which needn't have Seamark. So its modules import only the
standard library and, by relative imports, each other. Importing them must not start a thread or create a ZeroMQ socket:
neither works after a fork. The keeper knows nothing of ranks, restarts and policies, makes no network connection, and
never uses a GPU. On SIGHUP, it creates its socket again if that was removed.

Each subpackage imports only those listed below it.

    program   the command line
    server    the keeper's own process: requests, starts, exits, stops
    standby   the process of each rank that waits to replace its worker
    children  a worker or store, from its fork or exec to its exit
    imports   preloading, and watching a worker's imports
    base      requests, records, /proc, the job's memory
    shared    modules of the client library, loaded by path
"""
