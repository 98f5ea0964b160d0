/* Sums the numbers of all MPI processes, from 1 on, and counts their hosts. */
#include <mpi.h>
#include <stdio.h>

int main(int argc, char **argv) {
    int rank, size, rank_on_host, sums[2];
    MPI_Comm host;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &host);
    MPI_Comm_rank(host, &rank_on_host);
    int own[2] = {rank + 1, rank_on_host == 0};
    MPI_Reduce(own, sums, 2, MPI_INT, MPI_SUM, 0, MPI_COMM_WORLD);
    if (rank == 0) {
        printf("%d processes on %d hosts have the sum %d\n", size, sums[1], sums[0]);
    }
    return MPI_Finalize();
}
