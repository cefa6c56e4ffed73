// The collectives. Each one is a kernel in a stream, in which every rank exchanges bytes directly with every other one.
#include <torch/headeronly/util/BFloat16.h>
#include <torch/headeronly/util/Half.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <map>
#include <utility>

#include "communicator.h"

using namespace sim;

namespace {

size_t bytes(size_t count, ncclDataType_t type) {
    // In the order of ncclDataType_t.
    constexpr std::array SIZES{1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
    return count * SIZES[type];
}

// --- calls become kernels ---

struct Call {
    ncclComm_t comm;
    cudaStream_t stream;
    Transfers transfers;
    std::function<void()> after_transfers;
};

// The calls since ncclGroupStart.
thread_local std::vector<Call> grouped_calls;
thread_local int group_depth = 0;

// The calls of a group run together, so that a send and a receive can't wait for each other.
void run_kernel(ncclComm_t comm, uint64_t turn, const std::vector<Call>& calls) {
    // As in NCCL, the kernels of a communicator run in the order of their calls, also on different streams.
    while (comm->finished_kernels < turn && !comm->is_aborted) {
        usleep(50);
    }
    Transfers transfers;
    for (auto& call : calls) {
        transfers.insert(transfers.end(), call.transfers.begin(), call.transfers.end());
    }
    exchange(comm, transfers);
    // After an abort, NCCL's protocol LL stores what its buffer has (prims_ll.h).
    for (auto& transfer : transfers) {
        if (transfer.direction == Direction::RECEIVE) {
            memset(transfer.next_byte, 0, transfer.bytes_left);
        }
    }
    for (auto& call : calls) {
        call.after_transfers();
    }
    comm->finished_kernels++;
}

ncclResult_t launch_grouped_calls() {
    std::map<std::pair<ncclComm_t, cudaStream_t>, std::vector<Call>> kernels;
    for (auto& call : std::exchange(grouped_calls, {})) {
        kernels[{call.comm, call.stream}].push_back(call);
    }
    for (auto& [place, calls] : kernels) {
        auto [comm, stream] = place;
        auto kernel = [comm = comm, calls = calls, in_use = use(comm), turn = comm->launched_kernels++] {
            run_kernel(comm, turn, calls);
        };
        if (comm->is_aborted) {
            return ncclInternalError;
        }
        if (launch(stream, kernel) != cudaSuccess) {
            return ncclUnhandledCudaError;
        }
    }
    return ncclSuccess;
}

ncclResult_t submit(Call call) {
    grouped_calls.push_back(std::move(call));
    return group_depth > 0 ? ncclSuccess : launch_grouped_calls();
}

// --- collectives that reduce ---

// As a root, it means that every rank gets a result.
constexpr int ALL_RANKS = -1;

// The factors of the operations from ncclRedOpCreatePreMulSum, which multiply before they add.
thread_local std::map<int, double> factors;

struct Reduction {
    const void* input;
    void* output;
    size_t count;
    ncclDataType_t type;
    ncclRedOp_t operation;
    int root = ALL_RANKS;
    // Each rank gets the part of the input that begins at its number times this many bytes.
    size_t stride = 0;
    double factor = 1;
};

template <class Number>
Number combine(ncclRedOp_t operation, Number left, Number right) {
    switch (operation) {
        case ncclProd:
            return left * right;
        case ncclMax:
            return std::max(left, right);
        case ncclMin:
            return std::min(left, right);
        default:
            return left + right;
    }
}

// Combines in the order of the ranks, so that all ranks and all runs get the same bits.
template <class Stored, class Computed = Stored>
void reduce_staged(ncclComm_t comm, const Reduction& reduction) {
    auto* output = (Stored*)on_host(reduction.output);
    for (size_t index = 0; index < reduction.count; index++) {
        Computed result{};
        for (int peer = 0; peer < comm->size; peer++) {
            Computed value = Computed(((Stored*)comm->staging[peer].data())[index]) * Computed(reduction.factor);
            result = peer == 0 ? value : combine(reduction.operation, result, value);
        }
        output[index] = Stored(reduction.operation == ncclAvg ? Computed(result / comm->size) : result);
    }
}

// In the order of ncclDataType_t.
constexpr std::array REDUCE_BY_TYPE{
    reduce_staged<int8_t>,           reduce_staged<uint8_t>,
    reduce_staged<int32_t>,          reduce_staged<uint32_t>,
    reduce_staged<int64_t>,          reduce_staged<uint64_t>,
    reduce_staged<c10::Half, float>, reduce_staged<float>,
    reduce_staged<double>,           reduce_staged<c10::BFloat16, float>,
};

// It makes its transfers itself, because the reductions of a group use the same staging memory one after the other.
void run_reduction(ncclComm_t comm, const Reduction& reduction) {
    size_t size = bytes(reduction.count, reduction.type);
    auto gets_result = [&](int rank) { return reduction.root < 0 || reduction.root == rank; };
    Transfers transfers;
    for (int peer = 0; peer < comm->size; peer++) {
        char* part = on_host(reduction.input) + peer * reduction.stride;
        auto& staging = comm->staging[peer];
        staging.resize(std::max(staging.size(), size));
        if (peer == comm->rank) {
            memcpy(staging.data(), part, size);
            continue;
        }
        if (gets_result(peer)) {
            transfers.push_back({comm->kernel_sockets[peer], Direction::SEND, part, size});
        }
        if (gets_result(comm->rank)) {
            transfers.push_back({comm->kernel_sockets[peer], Direction::RECEIVE, staging.data(), size});
        }
    }
    exchange(comm, transfers);
    if (gets_result(comm->rank)) {
        REDUCE_BY_TYPE.at(reduction.type)(comm, reduction);
    }
}

ncclResult_t reduce(ncclComm_t comm, cudaStream_t stream, Reduction reduction) {
    if (reduction.operation >= ncclNumOps) {
        reduction.factor = factors.at(reduction.operation);
        reduction.operation = ncclSum;
    }
    return submit({comm, stream, {}, [=] { run_reduction(comm, reduction); }});
}

// --- collectives that only copy ---

// Gives the memory that is sent to a peer, or received from it; nullptr if there is none.
using MemoryByPeer = std::function<const void*(int)>;

const void* nobody(int) { return nullptr; }

MemoryByPeer everybody(const void* memory) {
    return [=](int) { return memory; };
}

MemoryByPeer parts(const void* memory, size_t size) {
    return [=](int peer) { return (const char*)memory + peer * size; };
}

MemoryByPeer only(int rank, const void* memory) {
    return [=](int peer) { return peer == rank ? memory : nullptr; };
}

ncclResult_t copy(ncclComm_t comm, cudaStream_t stream, size_t size, MemoryByPeer sent, MemoryByPeer received) {
    if (comm->is_aborted) {
        return ncclInternalError;
    }
    Transfers transfers;
    for (int peer = 0; peer < comm->size; peer++) {
        if (peer != comm->rank && sent(peer)) {
            transfers.push_back({comm->kernel_sockets[peer], Direction::SEND, on_host(sent(peer)), size});
        }
        if (peer != comm->rank && received(peer)) {
            transfers.push_back({comm->kernel_sockets[peer], Direction::RECEIVE, on_host(received(peer)), size});
        }
    }
    auto copy_own_part = [size, from = on_host(sent(comm->rank)), to = on_host(received(comm->rank))] {
        if (from && to) {
            memmove(to, from, size);
        }
    };
    return submit({comm, stream, transfers, copy_own_part});
}

}  // namespace

extern "C" {

ncclResult_t ncclGroupStart() {
    group_depth++;
    return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
    if (group_depth == 0) {
        return ncclInvalidUsage;
    }
    group_depth--;
    return group_depth > 0 ? ncclSuccess : launch_grouped_calls();
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* operation, void* factor, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
    if (residence != ncclScalarHostImmediate || type != ncclFloat32) {
        return ncclInvalidArgument;
    }
    *operation = ncclRedOp_t(ncclNumOps + factors.size());
    factors[*operation] = *(float*)factor;
    return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t operation, ncclComm_t) {
    factors.erase(operation);
    return ncclSuccess;
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                        int root, ncclComm_t comm, cudaStream_t stream) {
    return reduce(comm, stream, {input, output, count, type, operation, root});
}

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                           ncclComm_t comm, cudaStream_t stream) {
    return reduce(comm, stream, {input, output, count, type, operation, ALL_RANKS});
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type,
                               ncclRedOp_t operation, ncclComm_t comm, cudaStream_t stream) {
    return reduce(comm, stream, {input, output, count, type, operation, ALL_RANKS, bytes(count, type)});
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
    return copy(comm, stream, bytes(count, type), comm->rank == root ? everybody(input) : nobody, only(root, output));
}

ncclResult_t ncclBcast(void* memory, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
    return ncclBroadcast(memory, memory, count, type, root, comm, stream);
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
    size_t size = bytes(count, type);
    return copy(comm, stream, size, everybody(input), parts(output, size));
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
    size_t size = bytes(count, type);
    return copy(comm, stream, size, parts(input, size), parts(output, size));
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
    size_t size = bytes(count, type);
    return copy(comm, stream, size, only(root, input), comm->rank == root ? parts(output, size) : nobody);
}

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    // A send to the own rank is not simulated.
    if (peer == comm->rank) {
        return ncclInvalidUsage;
    }
    return copy(comm, stream, bytes(count, type), only(peer, input), nobody);
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
    return copy(comm, stream, bytes(count, type), nobody, only(peer, output));
}

}  // extern "C"
