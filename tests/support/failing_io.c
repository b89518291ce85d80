/* For LD_PRELOAD: counts the opens and reads of files named *.h5 in `calls`, and fails those from `first` to `last`. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int calls, first, last;

static int path_fails(const char *path) {
    if (!strstr(path, ".h5")) return 0;
    int number = __sync_add_and_fetch(&calls, 1);
    if (number < first || number > last) return 0;
    errno = EIO;
    return 1;
}

static int descriptor_fails(int descriptor) {
    char link[64], path[4096] = "";
    sprintf(link, "/proc/self/fd/%d", descriptor);
    return readlink(link, path, sizeof path - 1) > 0 && path_fails(path);
}

#define OPEN(name) \
    int name(const char *path, int flags, int mode) { \
        __typeof__(&name) next = dlsym(RTLD_NEXT, #name); \
        return path_fails(path) ? -1 : next(path, flags, mode); \
    }
#define PREAD(name) \
    ssize_t name(int descriptor, void *buffer, size_t size, off_t offset) { \
        __typeof__(&name) next = dlsym(RTLD_NEXT, #name); \
        return descriptor_fails(descriptor) ? -1 : next(descriptor, buffer, size, offset); \
    }

OPEN(open)
OPEN(open64)
PREAD(pread)
PREAD(pread64)
