// A library for LD_PRELOAD, for the members of harness/models/incidents.py. No sync returns while the file that $HUNG_WHILE names
// exists. Connections begin at the address $CONNECT_FROM, by which a relay tells the members apart.
#include <arpa/inet.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_later(long call, int file) {
    while (access(getenv("HUNG_WHILE"), F_OK) == 0) usleep(20000);
    return syscall(call, file);
}

int fsync(int file) { return sync_later(SYS_fsync, file); }

int fdatasync(int file) { return sync_later(SYS_fdatasync, file); }

int connect(int socket, const struct sockaddr *to, socklen_t length) {
    struct sockaddr_in from = {.sin_family = AF_INET, .sin_addr = {inet_addr(getenv("CONNECT_FROM"))}};
    if (to->sa_family == AF_INET) bind(socket, (struct sockaddr *)&from, sizeof from);
    return syscall(SYS_connect, socket, to, length);
}
