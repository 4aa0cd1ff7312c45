// Makes a process see EMULATED_CORES cores. Load it with LD_PRELOAD.
#define _GNU_SOURCE
#include <sched.h>
#include <stdlib.h>

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    CPU_ZERO_S(size, set);
    for (int core = atoi(getenv("EMULATED_CORES")); core > 0; core--) {
        CPU_SET_S(core - 1, size, set);
    }
    return 0;
}
