// Makes each sync wait for as many seconds as the file in SYNC_DELAY_FILE says, or until that file is deleted.
// With two numbers in the file, each sync waits for a random time between them.
#include <stdio.h>
#include <stdlib.h>
#include <sys/random.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    const char *path = getenv("SYNC_DELAY_FILE");
    FILE *file = path ? fopen(path, "r") : NULL;
    double seconds = 0, longest = 0;
    if (file) {
        unsigned short draw;
        if (fscanf(file, "%lf %lf", &seconds, &longest) == 2 && getrandom(&draw, sizeof draw, 0) > 0) {
            seconds += (longest - seconds) * draw / 65535;
        }
        fclose(file);
    }
    for (; seconds > 0 && access(path, F_OK) == 0; seconds--) usleep(seconds < 1 ? seconds * 1000000 : 999999);
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
