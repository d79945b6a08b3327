/* A fake libcuda. Its GPUs are those of the fake NVML that CUDA_VISIBLE_DEVICES selects. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* The number of a visible GPU, which is its index or the end of its UUID; -1 if there is none. */
static int visible_gpu(int position) {
    char entries[1024];
    snprintf(entries, sizeof entries, "%s", getenv("CUDA_VISIBLE_DEVICES"));
    char *entry = strtok(entries, ",");
    while (entry && position--) entry = strtok(NULL, ",");
    return !entry ? -1 : atoi(strchr(entry, '-') ? strrchr(entry, '-') + 1 : entry);
}

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

/* Waits for a kernel that runs for this long. */
int cuStreamSynchronize(double seconds) {
    for (double end_s = now_s() + seconds; now_s() < end_s;) usleep(seconds > 60 ? 1000000 : 10000);
    return 0;
}

int cuDeviceGetCount(int *count) {
    for (*count = 0; visible_gpu(*count) >= 0;) ++*count;
    return 0;
}

int cuDeviceGet(int *device, int position) {
    *device = position;
    return 0;
}

int cuDeviceGetUuid_v2(unsigned char *uuid, int device) {
    uuid[15] = visible_gpu(device);
    return 0;
}

int cuInit() { return 0; }
int cuCtxCreate_v2() { return 0; }
int cuMemAlloc_v2() { return 0; }
int cuMemsetD8_v2() { return 0; }
int cuCtxSynchronize() { return 0; }
