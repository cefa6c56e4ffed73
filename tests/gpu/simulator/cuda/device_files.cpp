// Programs know a host with GPUs by the files in /dev. These functions of the C library are the ones that Python uses.
#include <dirent.h>
#include <dlfcn.h>
#include <sys/stat.h>

#include <cerrno>
#include <cstdio>
#include <cstring>
#include <string>

#include "../device.h"

namespace {

// The name of the file with this index; empty after the last one.
std::string device_file(int index) {
    if (index < 2) {
        return index == 0 ? "nvidiactl" : "nvidia-uvm";
    }
    int gpu = index - 2;
    return gpu < sim::installed_gpus() ? "nvidia" + std::to_string(gpu) : "";
}

bool is_device_file(const char* path) {
    if (strncmp(path, "/dev/nvidia", strlen("/dev/nvidia")) != 0) {
        return false;
    }
    for (int index = 0; !device_file(index).empty(); index++) {
        if (path == "/dev/" + device_file(index)) {
            return true;
        }
    }
    return false;
}

bool is_dev(DIR* directory) {
    // The caller of readdir tells the end of a directory from an error by errno.
    int errno_before = errno;
    struct stat64 opened, dev;
    bool is_same = fstat64(dirfd(directory), &opened) == 0 && stat64("/dev", &dev) == 0 &&
                   opened.st_dev == dev.st_dev && opened.st_ino == dev.st_ino;
    errno = errno_before;
    return is_same;
}

}  // namespace

extern "C" {

int stat64(const char* path, struct stat64* found) {
    static auto real = (decltype(&stat64))dlsym(RTLD_NEXT, "stat64");
    return real(is_device_file(path) ? "/dev/null" : path, found);
}

// Programs that are built for a C library before 2.33, as conda's Python is, call this in place of stat64.
int __xstat64(int, const char* path, struct stat64* found) { return stat64(path, found); }

// The files of the GPUs follow the real entries of /dev.
dirent64* readdir64(DIR* directory) {
    static auto real = (decltype(&readdir64))dlsym(RTLD_NEXT, "readdir64");
    static thread_local int next_index = 0;
    static thread_local dirent64 added{.d_ino = 1, .d_type = DT_CHR};
    if (dirent64* entry = real(directory)) {
        next_index = 0;
        return entry;
    }
    std::string name = is_dev(directory) ? device_file(next_index++) : "";
    snprintf(added.d_name, sizeof added.d_name, "%s", name.c_str());
    return name.empty() ? nullptr : &added;
}

}  // extern "C"
