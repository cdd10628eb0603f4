/* A library for LD_PRELOAD that hides network changes from Chromium.
 *
 * Chromium fails its queued requests, also to loopback, with ERR_NETWORK_CHANGED whenever the host gains or loses an
 * address, as it does when another test starts a container. */
#include <linux/netlink.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Subscribes a netlink socket to no events. It can still list the addresses. */
int bind(int fd, const struct sockaddr *address, socklen_t len) {
  if (len != sizeof(struct sockaddr_nl) || address->sa_family != AF_NETLINK) return syscall(SYS_bind, fd, address, len);
  struct sockaddr_nl unsubscribed = *(const struct sockaddr_nl *)address;
  unsubscribed.nl_groups = 0;
  return syscall(SYS_bind, fd, &unsubscribed, len);
}
