/* With LD_PRELOAD, the call that FAILING_CALL names reports a full quota for each file of FAILING_SIZE bytes. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int call(const char *name, long number, int descriptor) {
    struct stat file;
    int fails = strcmp(name, getenv("FAILING_CALL")) == 0 && fstat(descriptor, &file) == 0 &&
                file.st_size == atol(getenv("FAILING_SIZE"));
    int result = syscall(number, descriptor);
    if (fails) {
        errno = EDQUOT;
        return -1;
    }
    return result;
}

int close(int descriptor) { return call("close", SYS_close, descriptor); }
int fsync(int descriptor) { return call("fsync", SYS_fsync, descriptor); }
