// The little that torch needs of the driver's own interface and of NVML. For both, 0 is success.
#include <dlfcn.h>
#include <unistd.h>

#include "runtime.h"

using namespace sim;

namespace {

// In C's calling convention, a function may ignore its arguments.
int unsupported() { return cudaErrorNotSupported; }

}  // namespace

extern "C" {

// Torch looks up many functions of the driver in advance, and calls few of them.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
    void* found = dlsym(dlopen("libcuda.so.1", RTLD_LAZY), name);
    *function = found ? found : (void*)unsupported;
    if (result) {
        *result = cudaDriverEntryPointSuccess;
    }
    return cudaSuccess;
}

int cuGetErrorString(int, const char** text) {
    *text = "not supported by the simulated GPU";
    return 0;
}

int cuDeviceGet(int* device, int number) {
    *device = number;
    return need_driver();
}

int cuDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
    return cudaDeviceGetAttribute(value, attribute, device);
}

// The default stream of a device stands for its context.
int cuCtxGetCurrent(void** context) {
    *context = process.default_stream[current_device];
    return 0;
}

int cuCtxSetCurrent() { return 0; }

int cuDevicePrimaryCtxRetain(void** context, int) {
    need_context();
    return cuCtxGetCurrent(context);
}

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
    *flags = 0;
    *is_active = process.driver_owner == getpid() && process.default_stream[device];
    return 0;
}

// --- NVML, which does not start the driver ---

int nvmlDeviceGetCount_v2(unsigned* count) {
    *count = installed_gpus();
    return 0;
}

int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count) {
    *count = 0;
    return 0;
}

int nvmlInit() { return 0; }

int nvmlInit_v2() { return 0; }

int nvmlDeviceGetHandleByPciBusId_v2() { return 0; }

int nvmlDeviceGetNvLinkRemoteDeviceType() { return unsupported(); }

int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return unsupported(); }

int nvmlSystemGetCudaDriverVersion_v2() { return unsupported(); }

int nvmlDeviceGetGpuFabricInfoV() { return unsupported(); }

}  // extern "C"
