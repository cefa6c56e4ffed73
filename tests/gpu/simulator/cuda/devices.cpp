// The start of the driver, contexts, errors, and the properties of a GPU.
#include <dlfcn.h>
#include <pthread.h>
#include <signal.h>
#include <unistd.h>

#include <chrono>
#include <cstdio>
#include <cstring>
#include <sstream>
#include <thread>
#include <utility>

#include "runtime.h"

using namespace sim;

// It is never destroyed, because threads of torch call in while the process ends.
Process& sim::process = *new Process;
thread_local int sim::current_device = 0;
thread_local bool sim::dry_run = false;

namespace {

constexpr int COMPUTE_CAPABILITY = 8;
constexpr int MULTIPROCESSORS = 8;
constexpr int WARP_SIZE = 32;
constexpr int SHARED_MEMORY = 48 << 10;

thread_local cudaError_t last_error = cudaSuccess;

// As in CUDA, the list in CUDA_VISIBLE_DEVICES ends before the first invalid number.
std::vector<int> visible_devices() {
    std::vector<int> found;
    if (const char* list = getenv("CUDA_VISIBLE_DEVICES")) {
        std::istringstream text(list);
        int device;
        while (text >> device && device >= 0 && device < installed_gpus()) {
            found.push_back(device);
            text.ignore();
        }
    } else {
        for (int device = 0; device < installed_gpus(); device++) {
            found.push_back(device);
        }
    }
    return found;
}

void start_driver() {
    process.driver_owner = getpid();
    process.physical_devices = visible_devices();
    std::this_thread::sleep_for(std::chrono::duration<double>(setting("SIMULATED_CUDA_INIT_SECONDS", 0)));
    // The real driver has threads too, and programs count their threads before they fork.
    start_thread("cuda-driver", [] {
        while (true) {
            pause();
        }
    });
    // The operators can't be preloaded: they replace those of torch, which must be there first.
    if (dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD) && !dlopen("libsimulated_kernels.so", RTLD_NOW)) {
        fprintf(stderr, "simulated GPU: %s\n", dlerror());
        abort();
    }
    atexit([] { process.is_exiting = true; });
}

cudaError_t error_of_context() { return process.lost_context ? fail(process.lost_context) : cudaSuccess; }

}  // namespace

int sim::physical_device() { return process.physical_devices.at(current_device); }

double sim::setting(const char* name, double otherwise) { return getenv(name) ? atof(getenv(name)) : otherwise; }

cudaError_t sim::fail(cudaError_t error) {
    last_error = error;
    return error;
}

void sim::start_thread(const char* name, std::function<void()> body) {
    // The new thread inherits the mask, so that it takes no signal away from the program's own threads.
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    std::thread thread(std::move(body));
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
    pthread_setname_np(thread.native_handle(), name);
    thread.detach();
}

cudaError_t sim::need_driver() {
    if (process.driver_owner && process.driver_owner != getpid()) {
        return fail(cudaErrorInitializationError);
    }
    static std::once_flag once;
    std::call_once(once, start_driver);
    return process.physical_devices.empty() ? fail(cudaErrorNoDevice) : cudaSuccess;
}

cudaError_t sim::need_context() {
    RETURN_IF_FAILED(need_driver());
    Lock lock(process.mutex);
    if (!process.default_stream[current_device]) {
        process.default_stream[current_device] = new_stream(0);
    }
    return error_of_context();
}

cudaError_t sim::status() { return process.driver_owner == getpid() ? error_of_context() : need_driver(); }

extern "C" {

cudaError_t cudaGetLastError() {
    return process.lost_context ? process.lost_context.load() : std::exchange(last_error, cudaSuccess);
}

cudaError_t cudaPeekAtLastError() { return process.lost_context ? process.lost_context.load() : last_error; }

cudaError_t cudaRuntimeGetVersion(int* version) {
    *version = CUDART_VERSION;
    return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }

cudaError_t cudaGetDeviceCount(int* count) {
    RETURN_IF_FAILED(need_driver());
    *count = process.physical_devices.size();
    return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
    *device = current_device;
    return need_driver();
}

cudaError_t cudaSetDevice(int device) {
    RETURN_IF_FAILED(need_driver());
    if (device < 0 || device >= int(process.physical_devices.size())) {
        return fail(cudaErrorInvalidDevice);
    }
    current_device = device;
    // This call makes the context, but it does not report a lost one: torch calls it in destructors.
    if (need_context() != cudaSuccess) {
        last_error = cudaSuccess;
    }
    return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
    *can_access = 0;
    return need_driver();
}

cudaError_t cudaDeviceGetPCIBusId(char* id, int size, int device) {
    snprintf(id, size, "0:%d:0.0", device);
    return need_driver();
}

// Torch's host code computes the shapes of its launches from these numbers, so they must be plausible.
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
    RETURN_IF_FAILED(need_driver());
    *properties = {};
    strcpy(properties->name, "Simulated GPU");
    properties->pciBusID = process.physical_devices.at(device);
    properties->uuid.bytes[0] = properties->pciBusID;
    properties->totalGlobalMem = memory_of_a_gpu();
    properties->major = COMPUTE_CAPABILITY;
    properties->warpSize = WARP_SIZE;
    properties->multiProcessorCount = MULTIPROCESSORS;
    properties->maxBlocksPerMultiProcessor = 32;
    properties->maxThreadsPerBlock = 1024;
    properties->maxThreadsPerMultiProcessor = 2048;
    properties->maxThreadsDim[0] = 1024;
    properties->maxThreadsDim[1] = 1024;
    properties->maxThreadsDim[2] = 64;
    properties->maxGridSize[0] = INT32_MAX;
    properties->maxGridSize[1] = 65535;
    properties->maxGridSize[2] = 65535;
    properties->regsPerBlock = 65536;
    properties->regsPerMultiprocessor = 65536;
    properties->sharedMemPerBlock = SHARED_MEMORY;
    properties->sharedMemPerBlockOptin = SHARED_MEMORY;
    properties->sharedMemPerMultiprocessor = SHARED_MEMORY;
    return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
    switch (attribute) {
        case cudaDevAttrComputeCapabilityMajor:
            *value = COMPUTE_CAPABILITY;
            break;
        case cudaDevAttrMultiProcessorCount:
            *value = MULTIPROCESSORS;
            break;
        case cudaDevAttrMaxGridDimX:
            *value = INT32_MAX;
            break;
        case cudaDevAttrMaxSharedMemoryPerBlock:
            *value = SHARED_MEMORY;
            break;
        case cudaDevAttrWarpSize:
            *value = WARP_SIZE;
            break;
        default:
            *value = 0;
    }
    return need_driver();
}

}  // extern "C"
