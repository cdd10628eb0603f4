// Preloaded into a node: counts its system calls, and can make each fsync slower.
//
// The file $PROBE_DIR/PID holds two 64-bit numbers that the benchmark shares: the count, and the delay in microseconds.
// Calls that the C library makes internally, such as the futex calls of its own locks, are not counted.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

// unistd.h is left out, because it declares the wrapped functions with their real types.
int getpid(void);
int ftruncate(int, long);

static struct {
  _Atomic unsigned long calls, fsync_delay_us;
} unshared, *state = &unshared;

__attribute__((constructor)) static void share(void) {
  char path[4096];
  const char *directory = getenv("PROBE_DIR");
  if (!directory) return;
  snprintf(path, sizeof path, "%s/%d", directory, getpid());
  int file = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (file < 0 || ftruncate(file, sizeof *state) != 0) abort();
  state = mmap(NULL, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (state == MAP_FAILED) abort();
}

static void delay(void) {
  unsigned long micros = state->fsync_delay_us;
  struct timespec time = {micros / 1000000, micros % 1000000 * 1000};
  if (micros) nanosleep(&time, NULL);
}

// On x86-64 and AArch64, integers and pointers are passed alike, so one signature fits all of these functions.
#define WRAP(name, before)                                           \
  long name(long a, long b, long c, long d, long e, long f, long g) { \
    static long (*_Atomic next)(long, long, long, long, long, long, long); \
    if (!next) next = dlsym(RTLD_NEXT, #name);                       \
    atomic_fetch_add_explicit(&state->calls, 1, memory_order_relaxed); \
    before;                                                          \
    return next(a, b, c, d, e, f, g);                                \
  }

WRAP(fsync, delay())
WRAP(fdatasync, delay())
WRAP(read, )
WRAP(pread, )
WRAP(pread64, )
WRAP(write, )
WRAP(writev, )
WRAP(pwrite, )
WRAP(pwrite64, )
WRAP(recv, )
WRAP(recvmsg, )
WRAP(recvmmsg, )
WRAP(send, )
WRAP(sendmsg, )
WRAP(epoll_wait, )
WRAP(sched_yield, )
WRAP(getrusage, )
WRAP(syscall, )
