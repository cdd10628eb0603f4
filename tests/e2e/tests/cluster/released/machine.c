// Preloaded into the fixture's nodes. Shifts the wall clock by CLOCK_SHIFT seconds, so that hints and TTLs
// do not age, and hides the host name, which RocksDB writes into SST files.
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    const char *shift = getenv("CLOCK_SHIFT");
    if (result == 0 && clock == CLOCK_REALTIME && shift) now->tv_sec += atoll(shift);
    return result;
}

int gethostname(char *name, size_t length) {
    strncpy(name, "fixture", length);
    return 0;
}
