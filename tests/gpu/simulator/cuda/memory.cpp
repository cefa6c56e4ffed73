// The memory of a GPU, pinned memory of the host, and copies.
#include <sys/mman.h>

#include <algorithm>
#include <cstring>
#include <string>

#include "runtime.h"

using namespace sim;

namespace {

bool is_pinned(const void* address) {
    Lock lock(process.mutex);
    auto next = process.pinned.upper_bound((const char*)address);
    if (next == process.pinned.begin()) {
        return false;
    }
    auto [start, size] = *std::prev(next);
    return address < start + size;
}

bool is_on_a_gpu(const void* address) { return device_of(address) >= 0; }

bool is_pageable(const void* address) { return !is_on_a_gpu(address) && !is_pinned(address); }

// mmap refuses a size of 0.
size_t mapped_size(size_t size) { return size + 1; }

}  // namespace

extern "C" {

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
    *total = memory_of_a_gpu();
    *free = *total - process.used_bytes[current_device];
    return need_context();
}

cudaError_t cudaMalloc(void** address, size_t size) {
    RETURN_IF_FAILED(need_context());
    Lock lock(process.mutex);
    if (process.used_bytes[current_device] + size > memory_of_a_gpu()) {
        return fail(cudaErrorMemoryAllocation);
    }
    void* memory = mmap(nullptr, mapped_size(size), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) {
        return fail(cudaErrorMemoryAllocation);
    }
    *address = (void*)(uintptr_t(memory) | uintptr_t(current_device + 1) << TAG_SHIFT);
    process.allocated[(char*)*address] = size;
    process.used_bytes[current_device] += size;
    return cudaSuccess;
}

// As in CUDA, it waits for all streams. Programs free a null pointer to make the context.
cudaError_t cudaFree(void* address) {
    if (!address) {
        return need_context();
    }
    RETURN_IF_FAILED(cudaDeviceSynchronize());
    Lock lock(process.mutex);
    size_t size = process.allocated.extract((char*)address).mapped();
    process.used_bytes[device_of(address)] -= size;
    munmap(on_host(address), mapped_size(size));
    return cudaSuccess;
}

cudaError_t cudaHostRegister(void* address, size_t size, unsigned) {
    RETURN_IF_FAILED(need_context());
    Lock lock(process.mutex);
    bool is_new = process.pinned.emplace((char*)address, size).second;
    return is_new ? cudaSuccess : fail(cudaErrorHostMemoryAlreadyRegistered);
}

cudaError_t cudaHostUnregister(void* address) {
    RETURN_IF_FAILED(cudaDeviceSynchronize());
    Lock lock(process.mutex);
    process.pinned.erase((char*)address);
    return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) {
    RETURN_IF_FAILED(need_context());
    if (posix_memalign(address, 4096, size) != 0) {
        return fail(cudaErrorMemoryAllocation);
    }
    return cudaHostRegister(*address, size, 0);
}

cudaError_t cudaFreeHost(void* address) {
    RETURN_IF_FAILED(cudaHostUnregister(address));
    free(address);
    return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
    RETURN_IF_FAILED(need_driver());
    *attributes = {};
    attributes->device = std::max(0, device_of(address));
    if (is_on_a_gpu(address)) {
        attributes->type = cudaMemoryTypeDevice;
    } else {
        attributes->type = is_pinned(address) ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
    }
    return cudaSuccess;
}

// As in CUDA, memory that is not pinned is read at once, and a copy into it waits for the stream.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind, cudaStream_t stream) {
    if (dry_run && is_on_a_gpu(to)) {
        return status();
    }
    if (is_pageable(from)) {
        return launch(stream,
                      [=, staged = std::string((const char*)from, size)] { memcpy(on_host(to), staged.data(), size); });
    }
    RETURN_IF_FAILED(launch(stream, [=] { memmove(on_host(to), on_host(from), size); }));
    return is_pageable(to) ? cudaStreamSynchronize(stream) : cudaSuccess;
}

cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size, cudaStream_t stream) {
    return cudaMemcpyAsync(to, from, size, cudaMemcpyDefault, stream);
}

cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
    RETURN_IF_FAILED(cudaMemcpyAsync(to, from, size, kind, nullptr));
    return cudaStreamSynchronize(nullptr);
}

// Torch uses this only inside of operators, which kernels.cpp computes in another way.
cudaError_t cudaMemcpy2DAsync(void*, size_t, const void*, size_t, size_t, size_t, cudaMemcpyKind, cudaStream_t) {
    return launch_real_kernel();
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t size, cudaStream_t stream) {
    return dry_run ? status() : launch(stream, [=] { memset(on_host(to), value, size); });
}

cudaError_t cudaMemset(void* to, int value, size_t size) { return cudaMemsetAsync(to, value, size, nullptr); }

}  // extern "C"
