// What the files of the simulated CUDA runtime share.
//
// The library is preloaded, so its functions take the place of NVIDIA's. A function that is missing here reaches
// NVIDIA's library, and fails there.
#pragma once
#include <sys/types.h>

#include <atomic>
#include <map>
#include <mutex>
#include <vector>

#include "../device.h"

#define RETURN_IF_FAILED(call)            \
    do {                                  \
        if (cudaError_t error = (call)) { \
            return error;                 \
        }                                 \
    } while (false)

namespace sim {

using Lock = std::unique_lock<std::mutex>;

constexpr int MAX_DEVICES = 16;

// What all threads of a process share. Devices have the numbers that the process sees.
struct Process {
    std::mutex mutex;
    std::vector<int> physical_devices;
    std::vector<cudaStream_t> streams;
    // A device has a context if it has this stream.
    cudaStream_t default_stream[MAX_DEVICES] = {};
    // The sizes of blocks of memory, by their addresses.
    std::map<const char*, size_t> allocated, pinned;
    size_t used_bytes[MAX_DEVICES] = {};

    // The process that has started the driver. It is another one in a forked child.
    std::atomic<pid_t> driver_owner{0};
    // The error of a failed kernel, which all later calls return.
    std::atomic<cudaError_t> lost_context{cudaSuccess};
    std::atomic<bool> is_exiting{false};
};

extern Process& process;
extern thread_local int current_device;

// Returns the error, and keeps it for cudaGetLastError.
cudaError_t fail(cudaError_t error);

// The first call starts the driver. After that, a forked child can't use it.
cudaError_t need_driver();

// Also makes the context of the current device, if it has none.
cudaError_t need_context();

// Whether this process can still use the GPU. It makes no context.
cudaError_t status();

// The caller holds the mutex of the process.
cudaStream_t new_stream(int priority);

// The name should begin with "cuda", as those of the driver's threads do.
void start_thread(const char* name, std::function<void()> body);

// The answer to each launch of a real kernel.
cudaError_t launch_real_kernel();

inline size_t memory_of_a_gpu() { return size_t(setting("SIMULATED_GPU_MEGABYTES", 4096)) << 20; }

}  // namespace sim
