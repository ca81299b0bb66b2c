/* Preloaded with MPICH, whose ch3 device has no setting like Open MPI's mpi_yield_when_idle.
 * Its waiting ranks call poll without a pause, and so take the cores from the ranks that work. */

#define _GNU_SOURCE
#include <poll.h>
#include <stddef.h>
#include <time.h>

int poll(struct pollfd *files, nfds_t count, int timeout_ms) {
    struct timespec timeout = {timeout_ms / 1000, timeout_ms % 1000 * 1000000L};
    if (timeout_ms == 0) {
        timeout.tv_nsec = 100000;
    }
    return ppoll(files, count, timeout_ms < 0 ? NULL : &timeout, NULL);
}
