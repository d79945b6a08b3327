/* Passes a number around a ring, each rank adding its own, and adds up the same by MPI_Allreduce.
 *
 * ring [RANK WAY]: this rank ends before the ring is closed, by `exit`, `kill` or `abort`, or by
 * `leave`, which is a success that no other expects. */
#include <mpi.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void fail(const char *way)
{
    if (strcmp(way, "exit") == 0)
        _exit(9);
    if (strcmp(way, "kill") == 0)
        raise(SIGKILL);
    if (strcmp(way, "abort") == 0)
        MPI_Abort(MPI_COMM_WORLD, 7);
    if (strcmp(way, "leave") == 0)
        _exit(0);
}

/* A rank that connects to a dead one aborts, and may be heard of first. So one is killed only when
 * all are connected, and the others are out of MPI. */
static void settle(int is_killed)
{
    MPI_Barrier(MPI_COMM_WORLD);
    while (!is_killed)
        pause();
    usleep(500 * 1000);
}

int main(int argc, char **argv)
{
    int rank, size, sum = 0, all = 0;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    if (argc > 2 && strcmp(argv[2], "kill") == 0)
        settle(atoi(argv[1]) == rank);
    if (argc > 2 && atoi(argv[1]) == rank)
        fail(argv[2]);
    if (rank > 0)
        MPI_Recv(&sum, 1, MPI_INT, rank - 1, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    sum += rank + 1;
    if (size > 1)
        MPI_Send(&sum, 1, MPI_INT, (rank + 1) % size, 0, MPI_COMM_WORLD);
    if (rank == 0 && size > 1)
        MPI_Recv(&sum, 1, MPI_INT, size - 1, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    MPI_Bcast(&sum, 1, MPI_INT, 0, MPI_COMM_WORLD);
    int own = rank + 1;
    MPI_Allreduce(&own, &all, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("rank %d of %d: ring %d, all %d\n", rank, size, sum, all);
    MPI_Finalize();
    return sum == all ? 0 : 1;
}
