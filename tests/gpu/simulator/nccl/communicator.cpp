// Making and ending communicators, and moving bytes between their ranks.
#include "communicator.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <array>
#include <random>
#include <set>
#include <thread>
#include <utility>

using namespace sim;

bool sim::exchange(ncclComm_t comm, Transfers& transfers) {
    while (!comm->is_aborted) {
        // Transfers over the same socket and in the same direction must take turns, or their bytes would mix.
        std::set<std::pair<int, Direction>> busy;
        std::vector<pollfd> waiting;
        for (auto& transfer : transfers) {
            auto& [socket, direction, next_byte, bytes_left] = transfer;
            if (bytes_left == 0 || busy.contains({socket, direction})) {
                continue;
            }
            bool sends = direction == Direction::SEND;
            ssize_t moved = sends ? send(socket, next_byte, bytes_left, MSG_DONTWAIT | MSG_NOSIGNAL)
                                  : recv(socket, next_byte, bytes_left, MSG_DONTWAIT);
            if (moved > 0) {
                next_byte += moved;
                bytes_left -= moved;
            }
            if (bytes_left == 0) {
                continue;
            }
            busy.insert({socket, direction});
            // A closed connection is no error, only silent. It is not polled, because poll would return at once.
            bool is_open = moved > 0 || (moved < 0 && errno == EAGAIN);
            if (is_open) {
                waiting.push_back({socket, short(sends ? POLLOUT : POLLIN)});
            }
        }
        if (busy.empty()) {
            return true;
        }
        poll(waiting.data(), waiting.size(), 2);
    }
    return false;
}

std::shared_ptr<void> sim::use(ncclComm_t comm) {
    comm->users++;
    return std::shared_ptr<ncclComm>(comm, [](ncclComm_t used) { used->users--; });
}

namespace {

bool exchange_number(ncclComm_t comm, int socket, Direction direction, int& number) {
    Transfers transfers{{socket, direction, (char*)&number, sizeof number}};
    return exchange(comm, transfers);
}

template <class Value>
std::vector<Value> gather_on_host(ncclComm_t comm, Value own) {
    std::vector<Value> all(comm->size, own);
    Transfers transfers;
    for (int peer = 0; peer < comm->size; peer++) {
        if (peer != comm->rank) {
            transfers.push_back({comm->host_sockets[peer], Direction::SEND, (char*)&own, sizeof own});
            transfers.push_back({comm->host_sockets[peer], Direction::RECEIVE, (char*)&all[peer], sizeof own});
        }
    }
    exchange(comm, transfers);
    return all;
}

// The address is abstract (it begins with a zero byte), so that a killed rank leaves no file behind.
sockaddr_un address_of(const std::string& name, int rank) {
    sockaddr_un address{AF_UNIX};
    snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "simulated-nccl-%zx-%d", std::hash<std::string>()(name),
             rank);
    return address;
}

// Returns a socket for each peer. A rank connects to the lower ranks, and accepts the higher ones.
std::vector<int> connect_all(ncclComm_t comm, const std::string& name) {
    std::vector<int> sockets(comm->size, -1);
    int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    auto own = address_of(name, comm->rank);
    if (bind(listener, (sockaddr*)&own, sizeof own) != 0 || listen(listener, comm->size) != 0) {
        perror("simulated NCCL");
        abort();
    }
    for (int peer = 0; peer < comm->rank; peer++) {
        auto other = address_of(name, peer);
        sockets[peer] = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
        while (!comm->is_aborted && connect(sockets[peer], (sockaddr*)&other, sizeof other) != 0) {
            usleep(1000);
        }
        exchange_number(comm, sockets[peer], Direction::SEND, comm->rank);
    }
    int missing = comm->size - 1 - comm->rank;
    while (missing > 0 && !comm->is_aborted) {
        int accepted = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
        int peer;
        if (accepted >= 0 && exchange_number(comm, accepted, Direction::RECEIVE, peer)) {
            sockets[peer] = accepted;
            missing--;
        }
        usleep(1000);
    }
    close(listener);
    return sockets;
}

void join(ncclComm_t comm) {
    comm->kernel_sockets = connect_all(comm, comm->name + " data");
    comm->host_sockets = connect_all(comm, comm->name + " control");
    auto devices = gather_on_host(comm, comm->physical_device);
    bool ranks_share_a_gpu = int(std::set(devices.begin(), devices.end()).size()) < comm->size;
    if (comm->is_aborted) {
        comm->state = ncclInternalError;
    } else {
        comm->state = ranks_share_a_gpu ? ncclInvalidUsage : ncclSuccess;
    }
}

// As in NCCL, an abort of the parent reaches a communicator that is being split from it (init.cc, childAbortFlag).
void join_as_child(ncclComm_t comm, ncclComm_t parent) {
    if (!parent) {
        return join(comm);
    }
    parent->unfinished_child = comm;
    if (parent->is_aborted) {
        comm->is_aborted = true;
    }
    join(comm);
    parent->unfinished_child = nullptr;
}

void set_abort_flags(ncclComm_t comm) {
    comm->is_aborted = true;
    if (ncclComm_t child = comm->unfinished_child) {
        child->is_aborted = true;
    }
}

ncclResult_t make(ncclComm_t* made, std::string name, int rank, int size, bool is_blocking,
                  ncclComm_t parent = nullptr) {
    // This makes the context, and fails if it is lost.
    if (cudaFree(nullptr) != cudaSuccess) {
        return ncclUnhandledCudaError;
    }
    ncclComm_t comm = new ncclComm{name, rank, size, physical_device(), is_blocking};
    *made = comm;
    comm->staging.resize(size);
    auto in_use = use(comm);
    if (is_blocking) {
        join_as_child(comm, parent);
        return comm->state;
    }
    std::thread([comm, parent, in_use] { join_as_child(comm, parent); }).detach();
    return ncclInProgress;
}

// The struct itself stays, because other threads of torch may still ask for its state.
ncclResult_t release(ncclComm_t comm) {
    while (comm->users > 0) {
        usleep(500);
    }
    for (auto* sockets : {&comm->kernel_sockets, &comm->host_sockets}) {
        for (int socket : std::exchange(*sockets, {})) {
            close(socket);
        }
    }
    comm->staging.clear();
    return ncclSuccess;
}

}  // namespace

extern "C" {

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
    std::random_device chance;
    *id = {};
    snprintf(id->internal, sizeof id->internal, "%x-%x-%x", getpid(), chance(), chance());
    return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
    return make(comm, id.internal, rank, size, !config || config->blocking != 0);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
    return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommInitRankScalable(ncclComm_t* comm, int size, int rank, int, ncclUniqueId* ids,
                                      ncclConfig_t* config) {
    return ncclCommInitRankConfig(comm, size, ids[0], rank, config);
}

// The ranks with the same color get a new communicator, in the order of their keys, and then of their old ranks.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t* config) {
    auto in_use = use(parent);
    std::array own{color, key, parent->rank};
    auto all = gather_on_host(parent, own);
    auto name = parent->name + "/" + std::to_string(parent->splits++) + ":" + std::to_string(color);
    *comm = nullptr;
    if (parent->is_aborted) {
        return ncclInternalError;
    }
    if (color == NCCL_SPLIT_NOCOLOR) {
        return ncclSuccess;
    }
    int rank = 0;
    int size = 0;
    for (auto& other : all) {
        if (other[0] == color) {
            size++;
            rank += other < own ? 1 : 0;
        }
    }
    return make(comm, name, rank, size, config ? config->blocking != 0 : parent->is_blocking, parent);
}

// The kernels end at once. The call returns later: NCCL joins a thread that looks at the flag every 500 ms (proxy.cc).
ncclResult_t ncclCommAbort(ncclComm_t comm) {
    if (!comm) {
        return ncclSuccess;
    }
    set_abort_flags(comm);
    std::this_thread::sleep_for(std::chrono::duration<double>(setting("SIMULATED_NCCL_ABORT_SECONDS", 0.5)));
    return release(comm);
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
    set_abort_flags(comm);
    return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) { return release(comm); }

ncclResult_t ncclCommDestroy(ncclComm_t comm) { return comm ? release(comm) : ncclSuccess; }

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
    *error = comm->state;
    return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
    *size = comm->size;
    return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
    *rank = comm->rank;
    return ncclSuccess;
}

ncclResult_t ncclCommRegister(const ncclComm_t, void* memory, size_t, void** handle) {
    *handle = memory;
    return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

// NVIDIA's library must never get one of these communicators, so the functions that are not simulated fail here. Each
// gets its name from an assembler label, because nccl.h has declared the name with other parameters.
#define UNSUPPORTED(name)                         \
    ncclResult_t unsupported_##name() asm(#name); \
    ncclResult_t unsupported_##name() { return ncclInvalidUsage; }

UNSUPPORTED(ncclCommInitAll)
UNSUPPORTED(ncclCommShrink)
UNSUPPORTED(ncclCommGrow)
UNSUPPORTED(ncclCommGetUniqueId)
UNSUPPORTED(ncclCommSuspend)
UNSUPPORTED(ncclCommResume)
UNSUPPORTED(ncclCommMemStats)
UNSUPPORTED(ncclDevCommCreate)
UNSUPPORTED(ncclCommWindowRegister)
UNSUPPORTED(ncclMemAlloc)
UNSUPPORTED(ncclGroupSimulateEnd)

}  // extern "C"
