/* Preloaded into a node. Reads of the byte in the middle of the file $BAD_FILE fail with EIO, under any of
 * the file's names. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct stat bad;

__attribute__((constructor)) static void find_bad_file(void) {
    if (stat(getenv("BAD_FILE"), &bad) != 0) abort();
}

/* A negative offset stands for the file's position. */
static int fails(int file, size_t count, off64_t offset) {
    struct stat found;
    if (fstat(file, &found) != 0 || found.st_dev != bad.st_dev || found.st_ino != bad.st_ino) return 0;
    if (offset < 0) offset = lseek64(file, 0, SEEK_CUR);
    if (bad.st_size / 2 < offset || offset + (off64_t)count <= bad.st_size / 2) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int file, void *buffer, size_t count) {
    return fails(file, count, -1) ? -1 : syscall(SYS_read, file, buffer, count);
}

ssize_t pread64(int file, void *buffer, size_t count, off64_t offset) {
    return fails(file, count, offset) ? -1 : syscall(SYS_pread64, file, buffer, count, offset);
}

ssize_t pread(int file, void *buffer, size_t count, off_t offset) {
    return pread64(file, buffer, count, offset);
}
