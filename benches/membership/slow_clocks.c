// A preloaded library that slows down the clocks and the timeouts of a Rust program with tokio.
//
// SLOW_CLOCKS is "FACTOR WALL MONOTONIC". The last two are the nanoseconds at which the slow clocks equal the real ones.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>

// Declares `real`, the function of the C library.
#define FIND_REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

#define NANOS_PER_SECOND 1000000000LL
// A longer wait stays as it is, because its product with the factor could overflow.
#define LONGEST_WAIT_SECONDS 86400

static long long factor = 1, wall_origin, monotonic_origin;

__attribute__((constructor)) static void read_setting(void) {
    const char *setting = getenv("SLOW_CLOCKS");
    if (setting && sscanf(setting, "%lld %lld %lld", &factor, &wall_origin, &monotonic_origin) != 3) abort();
}

static long long to_nanos(const struct timespec *time) { return time->tv_sec * NANOS_PER_SECOND + time->tv_nsec; }

static struct timespec from_nanos(long long nanos) {
    return (struct timespec){nanos / NANOS_PER_SECOND, nanos % NANOS_PER_SECOND};
}

int clock_gettime(clockid_t id, struct timespec *time) {
    FIND_REAL(clock_gettime);
    int result = real(id, time);
    if (result == 0 && (id == CLOCK_REALTIME || id == CLOCK_MONOTONIC)) {
        long long origin = id == CLOCK_REALTIME ? wall_origin : monotonic_origin;
        *time = from_nanos(origin + (to_nanos(time) - origin) / factor);
    }
    return result;
}

// The timers of tokio wait here.
int epoll_wait(int epoll, struct epoll_event *events, int most, int timeout_ms) {
    FIND_REAL(epoll_wait);
    return real(epoll, events, most, timeout_ms > 0 && timeout_ms < INT_MAX / factor ? timeout_ms * factor : timeout_ms);
}

// Locks, channels and parked threads wait here.
long syscall(long number, ...) {
    FIND_REAL(syscall);
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) arguments[i] = va_arg(list, long);
    va_end(list);
    int operation = arguments[1] & FUTEX_CMD_MASK;
    const struct timespec *timeout = (const struct timespec *)arguments[3];
    struct timespec stretched;
    if (number == SYS_futex && timeout && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET)) {
        // FUTEX_WAIT takes a duration, and FUTEX_WAIT_BITSET a time of one of the clocks.
        long long origin = arguments[1] & FUTEX_CLOCK_REALTIME ? wall_origin : monotonic_origin;
        if (operation == FUTEX_WAIT) origin = 0;
        if (timeout->tv_sec - origin / NANOS_PER_SECOND < LONGEST_WAIT_SECONDS) {
            stretched = from_nanos(origin + (to_nanos(timeout) - origin) * factor);
            arguments[3] = (long)&stretched;
        }
    }
    return real(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
