// Moves the wall clock and the monotonic clock of a process ahead, for old_cluster.py. Load it with /etc/ld.so.preload.
//
// - /etc/clock-shift has the seconds, as a 64-bit number. All processes map that file, so they jump at the same moment.
// - Rust gives the kernel deadlines on these clocks when a thread waits, so the shift is taken out of them again.
// - The times of files do not move, and neither does a clock that a program reads without the C library.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *mapped_shift;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int (*real_clock_nanosleep)(clockid_t, int, const struct timespec *, struct timespec *);
static long (*real_syscall)(long, ...);

// The constructor of another library can call the functions below before this one has run.
__attribute__((constructor)) static void load(void) {
    if (real_syscall) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_clock_nanosleep = dlsym(RTLD_NEXT, "clock_nanosleep");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open("/etc/clock-shift", O_RDONLY | O_CLOEXEC);
    if (file < 0) return;
    void *mapped = mmap(NULL, sizeof *mapped_shift, PROT_READ, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED) mapped_shift = mapped;
    close(file);
}

static int64_t shift_of(clockid_t clock) {
    return mapped_shift && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) ? *mapped_shift : 0;
}

static struct timespec unshifted(clockid_t clock, struct timespec deadline) {
    int64_t shift = shift_of(clock);
    deadline.tv_sec = deadline.tv_sec > shift ? deadline.tv_sec - shift : 0;
    return deadline;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    load();
    int result = real_clock_gettime(clock, time);
    if (result == 0) time->tv_sec += shift_of(clock);
    return result;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *rest) {
    load();
    struct timespec real = flags & TIMER_ABSTIME ? unshifted(clock, *time) : *time;
    return real_clock_nanosleep(clock, flags, &real, rest);
}

long syscall(long number, ...) {
    load();
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++) arguments[at] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    if (number == SYS_futex && (arguments[1] & FUTEX_CMD_MASK & 0xff) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = unshifted(CLOCK_MONOTONIC, *(const struct timespec *)arguments[3]);
        arguments[3] = (long)&deadline;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
