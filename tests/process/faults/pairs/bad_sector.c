/* usage: bad_sector FILE PROGRAM [ARGUMENT...]
 *
 * Runs a program in which reads of the byte in the middle of FILE fail with EIO, under any of the file's names.
 * Its child processes inherit the fault. A seccomp filter (Linux 5.8) passes each read to a supervisor process.
 * Unlike a preloaded library, this also works for the static binary of a release. */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct stat bad;

/* Returns the offset at which a call of read or pread begins. */
static long long offset_of(const struct seccomp_notif *call) {
    if (call->data.nr == SYS_pread64) return call->data.args[3];
    char path[64];
    long long position = 0;
    snprintf(path, sizeof path, "/proc/%u/fdinfo/%d", call->pid, (int)call->data.args[0]);
    FILE *info = fopen(path, "r");
    if (!info) return 0; /* the caller has been killed */
    fscanf(info, "pos: %lld", &position);
    fclose(info);
    return position;
}

static int reads_bad_byte(const struct seccomp_notif *call) {
    char path[64];
    struct stat found;
    snprintf(path, sizeof path, "/proc/%u/fd/%d", call->pid, (int)call->data.args[0]);
    if (stat(path, &found) != 0 || found.st_dev != bad.st_dev || found.st_ino != bad.st_ino) return 0;
    long long offset = offset_of(call), count = call->data.args[2];
    return offset <= bad.st_size / 2 && bad.st_size / 2 < offset + count;
}

/* Decides each read, until all processes with the filter have exited. */
static void supervise(int listener) {
    struct pollfd waiting = {.fd = listener, .events = POLLIN};
    while (poll(&waiting, 1, -1) == 1 && !(waiting.revents & (POLLHUP | POLLNVAL))) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) continue; /* a signal interrupted the read */
        struct seccomp_notif_resp response = {.id = call.id};
        if (reads_bad_byte(&call)) response.error = -EIO;
        else response.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
}

/* Installs the filter in this process, and returns the descriptor that receives its reads. */
static int intercept_reads(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_read, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pread64, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) return -1;
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);
}

int main(int count, char **arguments) {
    int channel[2], listener;
    if (count < 3) errx(2, "usage: bad_sector FILE PROGRAM [ARGUMENT...]");
    if (stat(arguments[1], &bad) != 0 || pipe(channel) != 0) err(1, "%s", arguments[1]);
    /* The supervisor starts first, so that it has no filter. It shares our descriptors until exec. */
    long supervisor = syscall(SYS_clone, CLONE_FILES | SIGCHLD, 0, 0, 0, 0);
    if (supervisor < 0) err(1, "clone");
    if (supervisor == 0) {
        if (read(channel[0], &listener, sizeof listener) > 0 && listener >= 0) supervise(listener);
        return 0;
    }
    listener = intercept_reads();
    if (write(channel[1], &listener, sizeof listener) < 0 || listener < 0) err(1, "seccomp");
    execv(arguments[2], arguments + 2);
    err(1, "%s", arguments[2]);
}
