// `spin THREADS SECONDS` keeps so many threads busy, like a numerical library that ignores its share of the machine.
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

static void *count(void *unused) {
    for (volatile unsigned turns = 0;; turns++) {}
    return unused;
}

int main(int argc, char **argv) {
    if (argc != 3) return 2;
    for (int left = atoi(argv[1]); left > 0; left--) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, count, NULL) != 0) return 1;
    }
    sleep(atoi(argv[2]));
    return 0;
}
