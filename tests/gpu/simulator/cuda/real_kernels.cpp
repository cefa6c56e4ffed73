// What torch's host code calls to run real kernels, its own and those of cuBLAS. None of them runs here: kernels.cpp
// computes the results.
#include "runtime.h"

using namespace sim;

namespace {

// The compiler turns kernel<<<grid, block, shared_bytes, stream>>> into a push and a pop of these values.
struct LaunchShape {
    dim3 grid;
    dim3 block;
    size_t shared_bytes;
    void* stream;
};

thread_local LaunchShape pushed;

}  // namespace

// Nothing computes the results of a kernel outside of the operators of kernels.cpp. An error is better than wrong
// numbers.
cudaError_t sim::launch_real_kernel() {
    RETURN_IF_FAILED(need_context());
    return dry_run ? cudaSuccess : fail(cudaErrorNoKernelImageForDevice);
}

extern "C" {

cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) { return launch_real_kernel(); }

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void*, void**) { return launch_real_kernel(); }

cudaError_t __cudaLaunchKernel() { return launch_real_kernel(); }

cudaError_t __cudaGetKernel(void** kernel, void* function) {
    *kernel = function;
    return cudaSuccess;
}

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, void* stream) {
    pushed = {grid, block, shared_bytes, stream};
    return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes, void** stream) {
    *grid = pushed.grid;
    *block = pushed.block;
    *shared_bytes = pushed.shared_bytes;
    *stream = pushed.stream;
    return cudaSuccess;
}

cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute, int) { return cudaSuccess; }

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
    *attributes = {};
    attributes->maxThreadsPerBlock = 1024;
    attributes->numRegs = 32;
    attributes->ptxVersion = 80;
    attributes->binaryVersion = 80;
    return status();
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void*, int, size_t) {
    *blocks = 2;
    return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t, unsigned) {
    return cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks, nullptr, 0, 0);
}

// --- cuBLAS, for which 0 is success ---

int cublasCreate_v2(void** handle) {
    *handle = new char;
    return 0;
}

int cublasLtCreate(void** handle) { return cublasCreate_v2(handle); }

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* algorithms) {
    *algorithms = 1;
    return 0;
}

// In C's calling convention, a function may ignore its arguments.
#define DOES_NOTHING(name) \
    int name() { return 0; }

DOES_NOTHING(cublasDestroy_v2)
DOES_NOTHING(cublasSetStream_v2)
DOES_NOTHING(cublasSetWorkspace_v2)
DOES_NOTHING(cublasSetMathMode)
DOES_NOTHING(cublasGetMathMode)
DOES_NOTHING(cublasSetPointerMode_v2)
DOES_NOTHING(cublasGetPointerMode_v2)
DOES_NOTHING(cublasLtMatmul)
DOES_NOTHING(cublasSgemm_v2)
DOES_NOTHING(cublasDgemm_v2)
DOES_NOTHING(cublasGemmEx)
DOES_NOTHING(cublasSgemmEx)
DOES_NOTHING(cublasDotEx)
DOES_NOTHING(cublasSgemmStridedBatched)
DOES_NOTHING(cublasDgemmStridedBatched)
DOES_NOTHING(cublasGemmStridedBatchedEx)
DOES_NOTHING(cublasSgemv_v2)
DOES_NOTHING(cublasDgemv_v2)
DOES_NOTHING(cublasSdot_v2)
DOES_NOTHING(cublasDdot_v2)

}  // extern "C"
