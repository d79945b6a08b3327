/* A library for LD_PRELOAD that sets the date: the wall clock shows the time since boot plus
 * $BOOT_WALL_MS, in milliseconds since 1970. It never reads the machine's date. */

#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long long boot_wall_ms;

__attribute__((constructor)) static void read_environment(void) {
    boot_wall_ms = atoll(getenv("BOOT_WALL_MS"));
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_REALTIME) return syscall(SYS_clock_gettime, clock, time);
    if (syscall(SYS_clock_gettime, CLOCK_BOOTTIME, time) != 0) return -1;
    long long nanoseconds = time->tv_nsec + boot_wall_ms % 1000 * 1000000;
    time->tv_sec += boot_wall_ms / 1000 + nanoseconds / 1000000000;
    time->tv_nsec = nanoseconds % 1000000000;
    return 0;
}
