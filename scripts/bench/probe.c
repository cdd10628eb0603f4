// Preloaded into a node: counts its system calls and the bytes of its datagrams, and can make each fsync slower and lose datagrams.
//
// The file $PROBE_DIR/PID holds five 64-bit numbers that the benchmark shares: the calls, the delay in microseconds, a
// UDP port, how many of 1,000 sends to that port are lost, and the bytes.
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
  _Atomic unsigned long calls, fsync_delay_us, lossy_port, lost_permille, datagram_bytes;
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

// The start of struct msghdr. sys/socket.h is left out for the same reason as unistd.h.
struct message {
  const unsigned char *address;
  unsigned address_bytes;
  const struct {
    const void *start;
    size_t bytes;
  } *parts;
  size_t part_count;
};

static long length(const struct message *message) {
  long bytes = 0;
  for (size_t at = 0; at < message->part_count; at++) bytes += message->parts[at].bytes;
  return bytes;
}

// Includes 28 bytes of IPv4 and UDP headers for each packet. The kernel cuts a message into packets of QUIC's maximum size.
static void count_datagrams(const struct message *message) {
  long bytes = message->address ? length(message) : 0;
  state->datagram_bytes += bytes + (bytes + 1451) / 1452 * 28;
}

// Returns the length of a message that is to be lost, or else 0.
static long lost_bytes(const struct message *message) {
  if (!state->lost_permille || !message->address) return 0;
  // IPv4 and IPv6 addresses both have their port here, in network byte order.
  unsigned long port = message->address[2] << 8 | message->address[3];
  if (port != state->lossy_port || (unsigned long)random() % 1000 >= state->lost_permille) return 0;
  return length(message);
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
WRAP(sendmsg, count_datagrams((const void *)b); long lost = lost_bytes((const void *)b); if (lost) return lost)
WRAP(epoll_wait, )
WRAP(sched_yield, )
WRAP(getrusage, )
WRAP(syscall, )
