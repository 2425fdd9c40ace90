/* Lets the speed guard stop the monotonic clock of a node, so that no timer starts background work. Use it with LD_PRELOAD.
 *
 * The file "clock" in the working folder has one byte. The clock stands still while that byte is not 0.
 */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* Threads give the kernel a time of this clock as their deadline. It must not be in the kernel's past, or they would spin. */
#define AHEAD_S 3600

static const volatile char *is_stopped;
static struct timespec latest;

__attribute__((constructor)) static void map_file(void) {
    is_stopped = mmap(NULL, 1, PROT_READ, MAP_SHARED, open("clock", O_RDONLY | O_CLOEXEC), 0);
    if (is_stopped == MAP_FAILED) abort();
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_MONOTONIC_COARSE) return syscall(SYS_clock_gettime, clock, now);
    if (is_stopped && *is_stopped) {
        *now = latest;
    } else {
        syscall(SYS_clock_gettime, CLOCK_MONOTONIC, now);
        latest = *now;
    }
    now->tv_sec += AHEAD_S;
    return 0;
}
