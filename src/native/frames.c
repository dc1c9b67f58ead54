/* SQLite writes each frame of the WAL with two calls, for its header and its page (walWriteOneFrame, wal.c). While it holds
 * the write lock, this file gathers frames that follow each other, and sends them with one.
 *
 * Rule 42: the call that completes a commit frame is sent with all before it, and returns the daemon's answer. What is
 * gathered is also sent before it is read, and before any other write. Only a rollback leaves frames unsent.
 *
 * One transaction of the process gathers at a time. Others write as ever.
 */

#include "library.h"

enum { HEADER_BYTES = 24, PAGE_BYTES_MIN = 512, PAGE_BYTES_MAX = 65536, BUFFER_BYTES = 256 << 10 };

/* Descriptors are stored plus one, so that 0 is none. */
static struct {
    /* The wal-index whose write lock was taken last, until a frame is written. */
    _Atomic int newest_hold;
    /* Those of the transaction that gathers. Only its connection uses what follows. */
    _Atomic int index, wal;
    /* Its WAL, from the answer to its commit frame until it releases the write lock. */
    _Atomic int committed_wal;
    /* After a failed send the WAL has a gap, so nothing more of the transaction may succeed. */
    int error;
    bool awaits_page;
    off_t offset;
    size_t len;
    unsigned char bytes[BUFFER_BYTES];
} *batch;

void begin_frames(void) {
    batch = process_memory(sizeof *batch);
}

void begin_hold(int index_fd) {
    if (batch) batch->newest_hold = index_fd + 1;
}

void end_hold(int index_fd) {
    if (!batch) return;
    atomic_compare_exchange_strong(&batch->newest_hold, &(int){index_fd + 1}, 0);
    if (batch->index == index_fd + 1) {
        batch->wal = 0;
        batch->committed_wal = 0;
        batch->index = 0;
    }
}

static bool is_wal_of(int fd, int index_fd) {
    char wal[PATH_BYTES], index[PATH_BYTES];
    size_t len = path_of(fd, wal);
    return len > 4 && path_of(index_fd, index) == len && memcmp(wal, index, len - 4) == 0 &&
           strcmp(wal + len - 4, "-wal") == 0;
}

/* A batch begins with the first frame of a hold, or not at all. */
static bool begin_batch(int fd) {
    int index = atomic_exchange(&batch->newest_hold, 0);
    if (!index || !is_wal_of(fd, index - 1) || !atomic_compare_exchange_strong(&batch->index, &(int){0}, index)) return false;
    batch->error = 0;
    batch->len = 0;
    batch->wal = fd + 1;
    return true;
}

static bool is_gathering(int fd) {
    return batch && fd >= 0 && batch->wal == fd + 1;
}

static bool send_batch(int fd) {
    for (size_t sent = 0; sent < batch->len && !batch->error;) {
        ssize_t more = next_pwrite(fd, batch->bytes + sent, batch->len - sent, batch->offset + sent);
        if (more > 0) sent += more;
        else if (more == 0 || errno != EINTR) batch->error = more == 0 ? ENOSPC : errno;
    }
    batch->len = 0;
    if (batch->error) errno = batch->error;
    return !batch->error;
}

bool send_before_read(int fd, off_t end) {
    /* Earlier frames can be read also after an error, as a rollback does. */
    return !is_gathering(fd) || end <= batch->offset || send_batch(fd);
}

bool is_committed_wal(int fd) {
    return batch && fd >= 0 && batch->committed_wal == fd + 1;
}

/* The size of the database is 0 in all frames but the commit frame (file format, 4.1). */
static bool is_commit(const unsigned char *header) {
    return header[4] | header[5] | header[6] | header[7];
}

static ssize_t gather(const unsigned char *bytes, size_t len, off_t offset) {
    if (batch->len == 0) batch->offset = offset;
    memcpy(batch->bytes + batch->len, bytes, len);
    batch->len += len;
    batch->awaits_page = len == HEADER_BYTES;
    return len;
}

ssize_t write_or_gather(int fd, const unsigned char *bytes, size_t len, off_t offset) {
    bool is_header = len == HEADER_BYTES, is_page = len >= PAGE_BYTES_MIN && len <= PAGE_BYTES_MAX;
    if (!is_gathering(fd)) {
        return batch && is_header && begin_batch(fd) ? gather(bytes, len, offset) : next_pwrite(fd, bytes, len, offset);
    }
    bool follows = batch->len > 0 && offset == batch->offset + (off_t)batch->len;
    if (follows && is_header && !batch->awaits_page) return gather(bytes, len, offset);
    if (follows && is_page && batch->awaits_page) {
        bool commits = is_commit(batch->bytes + batch->len - HEADER_BYTES);
        gather(bytes, len, offset);
        bool is_full = batch->len + HEADER_BYTES + PAGE_BYTES_MAX > BUFFER_BYTES;
        if ((commits || is_full) && !send_batch(fd)) return -1;
        /* What follows a commit frame is padding, or headers alone (walRewriteChecksums). */
        if (commits) {
            batch->wal = 0;
            batch->committed_wal = fd + 1;
        }
        return len;
    }
    if (!send_batch(fd)) return -1;
    if (is_header && !is_commit(bytes)) return gather(bytes, len, offset);
    if (is_header) batch->wal = 0;
    return next_pwrite(fd, bytes, len, offset);
}
