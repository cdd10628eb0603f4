// Preloaded into a node: imitates the cores and the network of a larger machine.
//
// With MACHINE_CORES=N the node sees N cores, and chooses its defaults for them. It still runs on the real ones.
// With MACHINE_DELAY_US=N each datagram is sent N microseconds late.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>

static long cores, delay_us;
static int (*next_getaffinity)(pid_t, size_t, cpu_set_t *);
static ssize_t (*next_sendmsg)(int, const struct msghdr *, int);

static long setting(const char *name) {
  const char *text = getenv(name);
  return text ? atol(text) : 0;
}

__attribute__((constructor)) static void start(void) {
  cores = setting("MACHINE_CORES");
  delay_us = setting("MACHINE_DELAY_US");
  next_sendmsg = dlsym(RTLD_NEXT, "sendmsg");
  next_getaffinity = dlsym(RTLD_NEXT, "sched_getaffinity");
}

int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *set) {
  // The allocator asks before the constructor has run.
  if (!next_getaffinity) start();
  if (!cores) return next_getaffinity(pid, bytes, set);
  CPU_ZERO_S(bytes, set);
  for (long core = 0; core < cores; core++) CPU_SET_S(core, bytes, set);
  return 0;
}

// A copy of a message. All have the same delay, so their list is in the order in which they are due.
struct delayed {
  struct delayed *next;
  struct timespec due;
  int socket;
  struct msghdr header;
  struct iovec part;
  struct sockaddr_storage address;
  struct cmsghdr control[16];
  char bytes[];
};

static struct delayed *first, **end = &first;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t added = PTHREAD_COND_INITIALIZER;

static void *deliver(void *unused) {
  prctl(PR_SET_NAME, "network");
  for (;;) {
    pthread_mutex_lock(&lock);
    while (!first) pthread_cond_wait(&added, &lock);
    struct delayed *message = first;
    if (!(first = message->next)) end = &first;
    pthread_mutex_unlock(&lock);
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &message->due, NULL);
    next_sendmsg(message->socket, &message->header, 0);
    free(message);
  }
  return unused;
}

static void start_delivery(void) {
  pthread_t thread;
  if (pthread_create(&thread, NULL, deliver, NULL) != 0) abort();
}

ssize_t sendmsg(int socket, const struct msghdr *header, int flags) {
  if (!delay_us || !header->msg_name || header->msg_iovlen != 1) return next_sendmsg(socket, header, flags);
  static pthread_once_t once = PTHREAD_ONCE_INIT;
  pthread_once(&once, start_delivery);
  size_t bytes = header->msg_iov->iov_len;
  struct delayed *message = malloc(sizeof *message + bytes);
  if (!message || header->msg_controllen > sizeof message->control) abort();
  *message = (struct delayed){.socket = socket, .header = *header};
  message->part = (struct iovec){memcpy(message->bytes, header->msg_iov->iov_base, bytes), bytes};
  message->header.msg_iov = &message->part;
  message->header.msg_name = memcpy(&message->address, header->msg_name, header->msg_namelen);
  if (header->msg_control)
    message->header.msg_control = memcpy(message->control, header->msg_control, header->msg_controllen);
  clock_gettime(CLOCK_MONOTONIC, &message->due);
  long nanos = message->due.tv_nsec + delay_us * 1000;
  message->due = (struct timespec){message->due.tv_sec + nanos / 1000000000, nanos % 1000000000};
  pthread_mutex_lock(&lock);
  *end = message;
  end = &message->next;
  pthread_mutex_unlock(&lock);
  pthread_cond_signal(&added);
  return bytes;
}
