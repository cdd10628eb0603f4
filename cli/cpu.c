/* Ends the process with an explanation, instead of SIGILL, if the CPU lacks a feature that the binary was compiled for.
 *
 * It is in C because it must be compiled without those features, and must run before RocksDB's constructors, which use
 * them. build.rs defines REQUIRED_FEATURES. */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#define REQUIRE(feature) \
    if (!__builtin_cpu_supports(feature)) strcat(missing, " " feature);

__attribute__((constructor(101))) static void check_cpu(void) {
    char missing[256] = "";
    __builtin_cpu_init();
    REQUIRED_FEATURES
    if (!*missing) return;
    fprintf(stderr,
            "torc: this CPU lacks features that this build needs:%s\n"
            "In a virtual machine, choose a CPU type that has them, such as `host` or, in Proxmox, `x86-64-v2-AES`.\n"
            "Or build torc for this CPU: RUSTFLAGS=-Ctarget-cpu=x86-64 make install\n",
            missing);
    _exit(1);
}
