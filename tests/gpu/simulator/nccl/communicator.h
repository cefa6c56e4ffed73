// NCCL over Unix sockets, with its bad habits: a dead peer causes a silent hang; an abort lets the kernels end with
// whatever is in their buffers, and reports nothing; making a communicator waits for all ranks, without a timeout.
#pragma once
// nccl.h includes the headers with these three guards, which need others that PyPI's packages lack.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <nccl.h>

#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include "../device.h"

// NCCL's header declares this struct, and leaves its contents to the library.
struct ncclComm {
    // It is the same on all ranks, and gives their sockets their addresses.
    std::string name;
    int rank;
    int size;
    int physical_device;
    bool is_blocking;
    int splits = 0;

    // By peer. The host has sockets of its own, because it may split a communicator while kernels run.
    std::vector<int> kernel_sockets;
    std::vector<int> host_sockets;
    // By peer: what it has sent for a reduction. It is never cleared, so an aborted collective finds older bytes.
    std::vector<std::vector<char>> staging;

    std::atomic<bool> is_aborted{false};
    std::atomic<ncclComm*> unfinished_child{nullptr};
    std::atomic<uint64_t> launched_kernels{0};
    std::atomic<uint64_t> finished_kernels{0};
    // The kernels and calls that have not ended.
    std::atomic<int> users{0};
    std::atomic<ncclResult_t> state{ncclInProgress};
};

namespace sim {

enum class Direction { SEND, RECEIVE };

struct Transfer {
    int socket;
    Direction direction;
    char* next_byte;
    size_t bytes_left;
};

using Transfers = std::vector<Transfer>;

// Moves bytes until all have arrived, or until the communicator is aborted. Returns whether all have arrived.
bool exchange(ncclComm_t comm, Transfers& transfers);

// Counts as a user of the communicator while a copy of the result exists.
std::shared_ptr<void> use(ncclComm_t comm);

}  // namespace sim
