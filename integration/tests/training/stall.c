// Preloaded into the ranks of a job, this library stops a process in the middle of a file, so that
// a test can switch its host off during a save.
//
// Once the path $STALL_AFTER exists, the first write to a file whose path contains $STALL_IN stores
// half of its bytes and never returns. The node's name is then in the file $STALL_FLAG.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static int is_target(int fd) {
    const char *part = getenv("STALL_IN"), *after = getenv("STALL_AFTER");
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return part && after && readlink(link, path, sizeof path - 1) > 0 && strstr(path, part) &&
           access(after, F_OK) == 0 && access(getenv("STALL_FLAG"), F_OK) != 0;
}

static void stall(void) {
    const char *node = getenv("YARD_NODE_NAME");
    int flag = open(getenv("STALL_FLAG"), O_CREAT | O_WRONLY, 0644);
    syscall(SYS_write, flag, node, strlen(node));
    for (;;) pause();
}

ssize_t write(int fd, const void *bytes, size_t count) {
    if (!is_target(fd)) return syscall(SYS_write, fd, bytes, count);
    syscall(SYS_write, fd, bytes, count / 2);
    stall();
    return -1;
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    if (count > 0 && is_target(fd)) return write(fd, parts->iov_base, parts->iov_len);
    return syscall(SYS_writev, fd, parts, count);
}

// Python copies files with it.
ssize_t sendfile64(int to, int from, off64_t *offset, size_t count) {
    if (!is_target(to)) return syscall(SYS_sendfile, to, from, offset, count);
    syscall(SYS_sendfile, to, from, offset, 5000);
    stall();
    return -1;
}

ssize_t sendfile(int to, int from, off_t *offset, size_t count) {
    return sendfile64(to, from, offset, count);
}
