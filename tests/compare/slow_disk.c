// A library for LD_PRELOAD that makes a process's disk slow, or makes it hang. Unlike strace, it does not slow down
// the other system calls.
//
// SLOW_DISK_FILE names a file with one native int: the delay of each sync in milliseconds. While the number is
// negative, syncs and positioned writes hang.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POLL_INTERVAL_US 10000

static const volatile int *delay_ms;

__attribute__((constructor)) static void map_delay(void) {
    const char *path = getenv("SLOW_DISK_FILE");
    int file = path ? open(path, O_RDONLY) : -1;
    delay_ms = mmap(NULL, sizeof *delay_ms, PROT_READ, MAP_SHARED, file, 0);
    if (delay_ms == MAP_FAILED) {
        perror("can't map SLOW_DISK_FILE");
        exit(EXIT_FAILURE);
    }
    close(file);
}

static void wait_while_hung(void) {
    while (*delay_ms < 0) {
        usleep(POLL_INTERVAL_US);
    }
}

static int delayed_sync(long call, int file) {
    int delay = *delay_ms;
    if (delay > 0) {
        usleep(delay * 1000);
    }
    wait_while_hung();
    return syscall(call, file);
}

int fsync(int file) { return delayed_sync(SYS_fsync, file); }

int fdatasync(int file) { return delayed_sync(SYS_fdatasync, file); }

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    wait_while_hung();
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}
