// Preloaded into a process, sets its wall clock ahead by as many seconds as the file CLOCK_AHEAD has bytes.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    struct stat file;
    if (clock == CLOCK_REALTIME && stat(getenv("CLOCK_AHEAD"), &file) == 0) time->tv_sec += file.st_size;
    return result;
}
