// Streams and events. A stream is a queue with a thread, and an event is a position in such a queue.
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <cstring>
#include <deque>
#include <memory>

#include "runtime.h"

using namespace sim;
using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

// CUDA's headers declare these two structs, and leave their contents to the runtime.
struct CUstream_st {
    int device;
    int priority;
    std::mutex mutex;
    std::condition_variable changed;
    std::deque<std::function<void()>> queue;
    // These count the pieces of work.
    std::atomic<uint64_t> launched{0};
    std::atomic<uint64_t> finished{0};
};

struct CUevent_st {
    bool is_timed;
    std::atomic<cudaStream_t> stream{nullptr};
    std::atomic<uint64_t> position{0};
    // It is shared with the stream, which may reach the event after it is destroyed.
    std::shared_ptr<Clock::time_point> reached_at = std::make_shared<Clock::time_point>();
};

namespace {

// A launch blocks when so many are waiting.
constexpr uint64_t QUEUE_DEPTH = 1024;

// The handles 0, 1 and 2 are CUDA's names for the default stream.
bool is_default(cudaStream_t stream) { return uintptr_t(stream) <= 2; }

cudaStream_t resolve(cudaStream_t stream) {
    return is_default(stream) ? process.default_stream[current_device] : stream;
}

void run(std::function<void()> work) {
    try {
        if (!process.lost_context && !process.is_exiting) {
            work();
        }
    } catch (const std::exception& error) {
        int first_line = strcspn(error.what(), "\n");
        fprintf(stderr, "simulated GPU: a kernel failed: %.*s\n", first_line, error.what());
        process.lost_context = cudaErrorAssert;
    }
}

void serve(cudaStream_t stream) {
    Lock lock(stream->mutex);
    while (true) {
        stream->changed.wait(lock, [&] { return !stream->queue.empty(); });
        auto work = std::move(stream->queue.front());
        stream->queue.pop_front();
        lock.unlock();
        run(std::move(work));
        lock.lock();
        stream->finished++;
        stream->changed.notify_all();
    }
}

// No signal ends this wait. The real driver spins, so a long wait uses some processor time here too.
cudaError_t wait_for(cudaStream_t stream, uint64_t position) {
    auto is_reached = [&] { return stream->finished >= position || process.lost_context; };
    for (auto patience = 50ms;; patience = 2ms) {
        Lock lock(stream->mutex);
        if (stream->changed.wait_for(lock, patience, is_reached)) {
            return status();
        }
        lock.unlock();
        auto end_of_spin = Clock::now() + 100us;
        while (Clock::now() < end_of_spin) {
        }
    }
}

}  // namespace

cudaStream_t sim::new_stream(int priority) {
    return process.streams.emplace_back(new CUstream_st{current_device, priority});
}

cudaError_t sim::launch(cudaStream_t stream, std::function<void()> work) {
    RETURN_IF_FAILED(is_default(stream) ? need_context() : status());
    stream = resolve(stream);
    if (stream->launched >= stream->finished + QUEUE_DEPTH) {
        RETURN_IF_FAILED(wait_for(stream, stream->launched - QUEUE_DEPTH + 1));
    }
    Lock lock(stream->mutex);
    stream->queue.push_back(std::move(work));
    // Torch makes more than a hundred streams and uses few, so each gets its thread with its first work.
    if (stream->launched++ == 0) {
        start_thread("cuda-stream", [stream] { serve(stream); });
    }
    stream->changed.notify_all();
    return cudaSuccess;
}

extern "C" {

// --- streams ---

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
    *least = 0;
    *greatest = -5;
    return need_context();
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
    RETURN_IF_FAILED(need_context());
    Lock lock(process.mutex);
    *stream = new_stream(priority);
    return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) {
    return cudaStreamCreateWithPriority(stream, 0, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* stream) { return cudaStreamCreateWithPriority(stream, 0, 0); }

// The stream stays, because events may still refer to it.
cudaError_t cudaStreamDestroy(cudaStream_t) { return status(); }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
    *priority = is_default(stream) ? 0 : stream->priority;
    return status();
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* data) {
    return launch(stream, [=] { function(data); });
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
    RETURN_IF_FAILED(need_context());
    stream = resolve(stream);
    return stream->finished == stream->launched ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    RETURN_IF_FAILED(need_context());
    stream = resolve(stream);
    return wait_for(stream, stream->launched);
}

cudaError_t cudaDeviceSynchronize() {
    RETURN_IF_FAILED(need_context());
    std::map<cudaStream_t, uint64_t> positions;
    Lock lock(process.mutex);
    for (auto stream : process.streams) {
        if (stream->device == current_device) {
            positions[stream] = stream->launched;
        }
    }
    lock.unlock();
    for (auto [stream, position] : positions) {
        RETURN_IF_FAILED(wait_for(stream, position));
    }
    return cudaSuccess;
}

// --- graphs are not simulated, so no stream ever captures one ---

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* capture) {
    *capture = cudaStreamCaptureStatusNone;
    return status();
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* capture, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
    return cudaStreamIsCapturing(stream, capture);
}

// --- events ---

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
    RETURN_IF_FAILED(need_context());
    *event = new CUevent_st{.is_timed = !(flags & cudaEventDisableTiming)};
    return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
    delete event;
    return status();
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
    RETURN_IF_FAILED(need_context());
    if (event->is_timed) {
        RETURN_IF_FAILED(launch(stream, [reached_at = event->reached_at] { *reached_at = Clock::now(); }));
    }
    event->position = resolve(stream)->launched.load();
    event->stream = resolve(stream);
    return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
    return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
    RETURN_IF_FAILED(status());
    cudaStream_t stream = event->stream;
    return stream && stream->finished < event->position ? cudaErrorNotReady : cudaSuccess;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
    return event->stream ? wait_for(event->stream, event->position) : status();
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
    RETURN_IF_FAILED(cudaEventQuery(start));
    RETURN_IF_FAILED(cudaEventQuery(end));
    *milliseconds = std::chrono::duration<float, std::milli>(*end->reached_at - *start->reached_at).count();
    return cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
    if (cudaEventQuery(event) != cudaErrorNotReady) {
        return status();
    }
    // The position is copied, because a later record of the same event must not change this wait.
    return launch(stream,
                  [other = event->stream.load(), position = event->position.load()] { wait_for(other, position); });
}

}  // extern "C"
