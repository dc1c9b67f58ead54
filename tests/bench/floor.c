/* The floor: the least that a replicated COMMIT through FUSE costs on this machine.
 *
 *     floor DIRECTORY SECONDS REQUESTS BATCH      prints commits per second
 *
 * A client makes REQUESTS writes to a mount for each commit (stock SQLite makes six requests). The last one makes a leader
 * send 4 KiB to two followers over TCP. Each of the three appends them to a log and syncs it, on a thread of its own as in
 * the daemon. The write is answered when the leader and one follower have synced. The second follower gets BATCH entries at
 * a time. There is no Raft, no TLS and no SQLite, and nothing is applied.
 */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { ENTRY_BYTES = 4096, LOG_BYTES = 16 << 20, BATCH_MAX = 64, FILE_INODE = 2 };

static char entries[ENTRY_BYTES * BATCH_MAX];

static void check(int is_fine, const char *what) {
    if (is_fine) return;
    perror(what);
    exit(1);
}

/* The log of this process */

static struct {
    int file, requested, synced;
    off_t end;
    size_t pending_bytes;
} raft_log;

static void *write_log(void *unused) {
    for (eventfd_t count; eventfd_read(raft_log.requested, &count) == 0; eventfd_write(raft_log.synced, 1)) {
        if (raft_log.end + raft_log.pending_bytes > LOG_BYTES) raft_log.end = 0;
        check(pwrite(raft_log.file, entries, raft_log.pending_bytes, raft_log.end) >= 0, "writing the log");
        check(fdatasync(raft_log.file) == 0, "syncing the log");
        raft_log.end += raft_log.pending_bytes;
    }
    return unused;
}

/* The file is filled first, so that a sync does not wait for the journal of the file system. */
static void open_log(const char *name) {
    raft_log.file = open(name, O_RDWR | O_CREAT, 0600);
    for (int at = 0; at < LOG_BYTES; at += ENTRY_BYTES) check(write(raft_log.file, entries, ENTRY_BYTES) >= 0, name);
    check(fsync(raft_log.file) == 0, name);
    raft_log.requested = eventfd(0, 0);
    raft_log.synced = eventfd(0, 0);
    pthread_t thread;
    check(pthread_create(&thread, NULL, write_log, NULL) == 0, "starting a thread");
}

static void append_and_sync(size_t bytes) {
    eventfd_t count;
    raft_log.pending_bytes = bytes;
    eventfd_write(raft_log.requested, 1);
    eventfd_read(raft_log.synced, &count);
}

/* Followers */

/* Returns the leader's end of the connection, once the follower has its log. */
static int start_follower(const char *log_name, int batch) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t len = sizeof address;
    int listener = socket(AF_INET, SOCK_STREAM, 0), leader = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    check(bind(listener, (void *)&address, len) == 0 && listen(listener, 1) == 0, "listening");
    getsockname(listener, (void *)&address, &len);
    check(connect(leader, (void *)&address, len) == 0, "connecting");
    int follower = accept(listener, NULL, NULL);
    setsockopt(leader, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    setsockopt(follower, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (fork() != 0) {
        char ready;
        close(follower);
        check(recv(leader, &ready, 1, 0) == 1, "waiting for a follower");
        return leader;
    }
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    close(leader);
    open_log(log_name);
    while (send(follower, "", 1, MSG_NOSIGNAL) == 1 && recv(follower, entries, ENTRY_BYTES * batch, MSG_WAITALL) > 0) {
        append_and_sync(ENTRY_BYTES * batch);
    }
    exit(0);
}

/* The leader */

static struct pollfd followers[2];

static void commit(int batch) {
    static long sent, acknowledged[2];
    sent++;
    send(followers[0].fd, entries, ENTRY_BYTES, 0);
    if (sent % batch == 0) send(followers[1].fd, entries, ENTRY_BYTES * batch, 0);
    append_and_sync(ENTRY_BYTES);
    while (acknowledged[0] < sent && acknowledged[1] < sent && poll(followers, 2, -1) > 0) {
        for (int i = 0; i < 2; i++) {
            char answers[64];
            if (!followers[i].revents) continue;
            ssize_t count = recv(followers[i].fd, answers, sizeof answers, 0);
            check(count > 0, "receiving from a follower");
            acknowledged[i] += count * (i == 1 ? batch : 1);
        }
    }
}

static void reply(int fuse, const struct fuse_in_header *request, int error, void *body, size_t len) {
    struct fuse_out_header header = {.len = sizeof header + len, .error = -error, .unique = request->unique};
    struct iovec parts[] = {{&header, sizeof header}, {body, len}};
    check(writev(fuse, parts, 2) >= 0 || errno == ENOENT, "answering the kernel");
}

/* Serves a mount with one file until it is unmounted. */
static void lead(int fuse, int batch) {
    static _Alignas(8) char buffer[1 << 18];
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    followers[0] = (struct pollfd){.fd = start_follower("log2", 1), .events = POLLIN};
    followers[1] = (struct pollfd){.fd = start_follower("log3", batch), .events = POLLIN};
    open_log("log1");
    while (read(fuse, buffer, sizeof buffer) > 0) {
        struct fuse_in_header *request = (void *)buffer;
        if (request->opcode == FUSE_INIT) {
            struct fuse_init_out init = {.major = 7, .minor = 31, .max_write = 1 << 16};
            reply(fuse, request, 0, &init, sizeof init);
        } else if (request->opcode == FUSE_LOOKUP) {
            struct fuse_attr file = {.ino = FILE_INODE, .mode = S_IFREG | 0666, .nlink = 1, .size = 1 << 20};
            struct fuse_entry_out entry = {.nodeid = FILE_INODE, .entry_valid = 999, .attr_valid = 999, .attr = file};
            reply(fuse, request, 0, &entry, sizeof entry);
        } else if (request->opcode == FUSE_OPEN) {
            struct fuse_open_out opened = {.open_flags = FOPEN_DIRECT_IO};
            reply(fuse, request, 0, &opened, sizeof opened);
        } else if (request->opcode == FUSE_WRITE) {
            struct fuse_write_out written = {.size = ((struct fuse_write_in *)(request + 1))->size};
            if (written.size == ENTRY_BYTES) commit(batch);
            reply(fuse, request, 0, &written, sizeof written);
        } else if (request->opcode != FUSE_FORGET) {
            reply(fuse, request, ENOSYS, NULL, 0);
        }
    }
    exit(0);
}

/* The client */

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

int main(int argc, char **argv) {
    if (argc != 5 || atoi(argv[4]) < 1 || atoi(argv[4]) > BATCH_MAX) {
        fprintf(stderr, "usage: floor DIRECTORY SECONDS REQUESTS BATCH, with a BATCH of 1 to %d\n", BATCH_MAX);
        return 2;
    }
    double seconds = atof(argv[2]);
    int requests = atoi(argv[3]), batch = atoi(argv[4]), fuse = open("/dev/fuse", O_RDWR);
    check(fuse >= 0, "/dev/fuse");
    check(chdir(argv[1]) == 0, argv[1]);
    memset(entries, 1, sizeof entries);

    /* In a namespace of its own, the mount ends with this program. */
    check(unshare(CLONE_NEWNS) == 0 && mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) == 0, "making a namespace");
    char options[100];
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0", fuse);
    mkdir("mount", 0700);
    check(mount("floor", "mount", "fuse", 0, options) == 0, "mounting");
    if (fork() == 0) lead(fuse, batch);
    close(fuse);

    int file = open("mount/wal", O_RDWR);
    check(file >= 0, "opening the file on the mount");
    long commits = 0;
    double start = now();
    for (; now() - start < seconds; commits++) {
        for (int i = 1; i <= requests; i++) check(pwrite(file, entries, i == requests ? ENTRY_BYTES : 24, 0) >= 0, "writing");
    }
    printf("%.0f\n", commits / (now() - start));
    close(file);
    umount("mount");
    wait(NULL);
}
