/* Preloaded into netnode to limit its socket buffers as in an unprivileged container on a host with the usual
 * net.core.rmem_max and net.core.wmem_max. A test can't set those limits, because they apply to the whole machine. */
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static const int limit = 212992;

int setsockopt(int fd, int level, int name, const void *value, socklen_t length) {
    if (level == SOL_SOCKET && (name == SO_SNDBUFFORCE || name == SO_RCVBUFFORCE)) {
        errno = EPERM;
        return -1;
    }
    if (level == SOL_SOCKET && (name == SO_SNDBUF || name == SO_RCVBUF) && *(const int *)value > limit) {
        value = &limit;
    }
    return syscall(SYS_setsockopt, fd, level, name, value, length);
}
