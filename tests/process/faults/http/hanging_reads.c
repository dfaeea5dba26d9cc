/* Preloaded into a node. Every pread waits while the file $HANGS_WHILE exists, and fails while the file
 * $FAILS_WHILE exists. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t count, off64_t offset) {
    ssize_t (*next)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    while (access(getenv("HANGS_WHILE"), F_OK) == 0) usleep(10000);
    if (access(getenv("FAILS_WHILE"), F_OK) != 0) return next(file, buffer, count, offset);
    errno = EIO;
    return -1;
}

/* RocksDB calls it by this name. */
ssize_t pread(int file, void *buffer, size_t count, off_t offset) {
    return pread64(file, buffer, count, offset);
}
