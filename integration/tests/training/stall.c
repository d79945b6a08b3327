// Preloaded into the ranks of a job, this library stops a process in the middle of a file, so that
// a test can switch its host off during a save.
//
// The file $STALL_RULE has three lines: a part of a path, a path that must exist, and a flag file.
// A write to a matching file stores half of its bytes, writes the node's name to the flag file, and
// waits until the rule changes. A rule has no effect once its flag file exists.
//
// Each process also appends the first path below $YARD_CHECKPOINT_DIR that it writes to the file
// $STALL_FIRST_WRITES, if that is set. It shows from which step the program has really resumed.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define PATH_BYTES 1024

struct rule {
    char path_part[PATH_BYTES], required_path[PATH_BYTES], flag_file[PATH_BYTES];
};

static int read_rule(struct rule *rule) {
    const char *rule_file = getenv("STALL_RULE");
    FILE *file = rule_file ? fopen(rule_file, "re") : NULL;
    if (!file) return 0;
    int count = fscanf(file, "%1023s %1023s %1023s", rule->path_part, rule->required_path,
                       rule->flag_file);
    fclose(file);
    return count == 3;
}

static void append(const char *path, const char *text) {
    int file = open(path, O_CREAT | O_WRONLY | O_APPEND, 0644);
    syscall(SYS_write, file, text, strlen(text));
    close(file);
}

static void record_first_write(const char *path) {
    static int is_recorded;
    const char *record_file = getenv("STALL_FIRST_WRITES");
    if (is_recorded || !record_file) return;
    is_recorded = 1;
    append(record_file, path);
}

static int is_target(int fd, struct rule *rule) {
    const char *directory = getenv("YARD_CHECKPOINT_DIR");
    char link[64], path[PATH_BYTES] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (!directory || readlink(link, path, sizeof path - 1) <= 0) return 0;
    if (strncmp(path, directory, strlen(directory)) != 0) return 0;
    record_first_write(path);
    return read_rule(rule) && strstr(path, rule->path_part) &&
           access(rule->required_path, F_OK) == 0 && access(rule->flag_file, F_OK) != 0;
}

static void stall(const struct rule *rule) {
    struct rule current;
    append(rule->flag_file, getenv("YARD_NODE_NAME"));
    while (!read_rule(&current) || strcmp(current.flag_file, rule->flag_file) == 0) usleep(20000);
}

// Like the system calls, these functions may write fewer bytes than requested.

ssize_t write(int fd, const void *bytes, size_t count) {
    struct rule rule;
    if (!is_target(fd, &rule)) return syscall(SYS_write, fd, bytes, count);
    ssize_t written = syscall(SYS_write, fd, bytes, (count + 1) / 2);
    stall(&rule);
    return written;
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    struct rule rule;
    if (count > 0 && is_target(fd, &rule)) return write(fd, parts->iov_base, parts->iov_len);
    return syscall(SYS_writev, fd, parts, count);
}

// Python copies files with it.
ssize_t sendfile64(int to, int from, off64_t *offset, size_t count) {
    struct rule rule;
    if (!is_target(to, &rule)) return syscall(SYS_sendfile, to, from, offset, count);
    ssize_t written = syscall(SYS_sendfile, to, from, offset, count < 5000 ? count : 5000);
    stall(&rule);
    return written;
}

ssize_t sendfile(int to, int from, off_t *offset, size_t count) {
    return sendfile64(to, from, offset, count);
}
