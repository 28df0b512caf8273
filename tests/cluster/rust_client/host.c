/* Preloaded into a program, this simulates faults of its machine. Each lasts while a file of its name
 * is in the working directory. Every host name is $NODE_HOST, so no real lookup is made. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    (void)host;
    if (access("dns-fails", F_OK) == 0) return EAI_AGAIN;
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    return real(getenv("NODE_HOST"), port, hints, found);
}

/* Of the monotonic clocks, only this one counts a suspend. */
int clock_gettime(clockid_t clock, struct timespec *time) {
    __typeof__(clock_gettime) *real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (clock == CLOCK_BOOTTIME && access("was-suspended", F_OK) == 0) time->tv_sec += 86400;
    return result;
}
