/* A preloaded library that moves a process's wall clock. See clock.py.
 *
 * It makes system calls directly, because dlsym() allocates memory, and jemalloc reads the clock
 * while it does so. */

#include <fcntl.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* OFFSET_PATH names a file that contains the offset in seconds, as a native 64-bit integer. */
static int64_t read_offset(void) {
    int64_t offset = 0;
    long file = syscall(SYS_openat, AT_FDCWD, OFFSET_PATH, O_RDONLY);
    syscall(SYS_read, file, &offset, sizeof offset);
    syscall(SYS_close, file);
    return offset;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += read_offset();
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return result ? *result = now.tv_sec : now.tv_sec;
}
