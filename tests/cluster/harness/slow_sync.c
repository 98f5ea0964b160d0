// Makes each sync wait for as many seconds as the file in SYNC_DELAY_FILE says, or until that file is deleted.
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    const char *path = getenv("SYNC_DELAY_FILE");
    FILE *file = path ? fopen(path, "r") : NULL;
    int seconds = 0;
    if (file) {
        if (fscanf(file, "%d", &seconds) != 1) seconds = 0;
        fclose(file);
    }
    while (seconds-- > 0 && access(path, F_OK) == 0) sleep(1);
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
