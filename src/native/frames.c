/* SQLite writes each frame of the WAL with two calls, for its header and its page (walWriteOneFrame, wal.c). Since 3.55 the
 * page comes first. While it holds the write lock, this file gathers frames that follow each other, and sends them with one.
 *
 * Rule 42: the call that completes a commit frame is sent with all before it, and returns the daemon's answer. What is
 * gathered is also sent before it is read, and before any other write. Only a rollback leaves frames unsent.
 *
 * One transaction of the process gathers at a time. Others write as ever.
 */

#include "library.h"

enum { WAL_HEADER_BYTES = 32, HEADER_BYTES = 24, PAGE_BYTES_MIN = 512, PAGE_BYTES_MAX = 65536, BUFFER_BYTES = 256 << 10 };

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
    /* The order of this SQLite, as its first frame shows. Later a page may also come alone, when it is spilled again. */
    bool is_page_first;
    /* The last frame has only one of its two parts. It begins at this place in `bytes`. */
    bool is_half;
    size_t last_frame;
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

bool end_hold(int index_fd) {
    if (!batch) return false;
    atomic_compare_exchange_strong(&batch->newest_hold, &(int){index_fd + 1}, 0);
    if (batch->index != index_fd + 1) return false;
    batch->wal = 0;
    bool has_committed = atomic_exchange(&batch->committed_wal, 0) != 0;
    batch->index = 0;
    return has_committed;
}

static bool is_wal_of(int fd, int index_fd) {
    char wal[PATH_BYTES], index[PATH_BYTES];
    size_t len = path_of(fd, wal);
    return len > 4 && path_of(index_fd, index) == len && memcmp(wal, index, len - 4) == 0 &&
           strcmp(wal + len - 4, "-wal") == 0;
}

/* A batch begins with the first frame of a hold, or not at all. */
static bool begin_batch(int fd, bool is_page_first) {
    int index = atomic_exchange(&batch->newest_hold, 0);
    if (!index || !is_wal_of(fd, index - 1) || !atomic_compare_exchange_strong(&batch->index, &(int){0}, index)) return false;
    batch->error = 0;
    batch->is_page_first = is_page_first;
    batch->is_half = false;
    batch->len = 0;
    batch->wal = fd + 1;
    return true;
}

static bool is_gathering(int fd) {
    return batch && fd >= 0 && batch->wal == fd + 1;
}

static void send_bytes(int fd, size_t from, size_t to) {
    while (from < to && !batch->error) {
        ssize_t more = next_pwrite(fd, batch->bytes + from, to - from, batch->offset + from);
        if (more > 0) from += more;
        else if (more == 0 || errno != EINTR) batch->error = more == 0 ? ENOSPC : errno;
    }
}

static bool send_batch(int fd) {
    bool lacks_header = batch->is_half && batch->is_page_first;
    if (lacks_header) send_bytes(fd, 0, batch->last_frame);
    send_bytes(fd, lacks_header ? batch->last_frame + HEADER_BYTES : 0, batch->len);
    batch->is_half = false;
    batch->len = 0;
    if (batch->error) errno = batch->error;
    return !batch->error;
}

bool send_before_read(int fd, off_t end) {
    /* Earlier frames can be read also after an error, as a rollback does. */
    return !is_gathering(fd) || end <= batch->offset || send_batch(fd);
}

bool is_committed_wal(int fd) {
    return batch && fd >= 0 && batch->committed_wal == fd + 1 && !needs_syncs(batch->index - 1);
}

/* The size of the database is 0 in all frames but the commit frame (file format, 4.1). */
static bool is_commit(const unsigned char *header) {
    return header[4] | header[5] | header[6] | header[7];
}

/* Whether a write could be the page of a frame, by its size and place (file format, 4.1). */
static bool is_page(size_t len, off_t offset) {
    if (len < PAGE_BYTES_MIN || len > PAGE_BYTES_MAX || offset < WAL_HEADER_BYTES) return false;
    return (size_t)(offset - WAL_HEADER_BYTES) % (HEADER_BYTES + len) == HEADER_BYTES;
}

static void gather(const unsigned char *bytes, size_t len, off_t offset) {
    size_t at = offset - batch->offset;
    memcpy(batch->bytes + at, bytes, len);
    if (batch->len < at + len) batch->len = at + len;
}

/* `frame` is the frame's offset in the file. What is gathered is sent first, unless the frame follows it. */
static ssize_t begin_frame(int fd, off_t frame, const unsigned char *bytes, size_t len, off_t offset) {
    bool follows = !batch->is_half && frame == batch->offset + (off_t)batch->len;
    if (!follows && !send_batch(fd)) return -1;
    if (batch->len == 0) batch->offset = frame;
    batch->last_frame = batch->len;
    batch->is_half = true;
    gather(bytes, len, offset);
    return len;
}

static ssize_t complete_frame(int fd, const unsigned char *bytes, size_t len, off_t offset) {
    gather(bytes, len, offset);
    batch->is_half = false;
    bool commits = is_commit(batch->bytes + batch->last_frame);
    bool is_full = batch->len + HEADER_BYTES + PAGE_BYTES_MAX > BUFFER_BYTES;
    if ((commits || is_full) && !send_batch(fd)) return -1;
    /* What follows a commit frame is padding, or headers alone (walRewriteChecksums). */
    if (commits) {
        batch->wal = 0;
        batch->committed_wal = fd + 1;
    }
    return len;
}

ssize_t write_or_gather(int fd, const unsigned char *bytes, size_t len, off_t offset) {
    bool is_header = len == HEADER_BYTES;
    bool is_of_frame = is_header || is_page(len, offset);
    bool is_gathered = is_gathering(fd) || (batch && is_of_frame && begin_batch(fd, !is_header));
    if (!is_gathered) return next_pwrite(fd, bytes, len, offset);

    off_t frame = is_header ? offset : offset - HEADER_BYTES;
    bool is_first_part = is_header != batch->is_page_first;
    if (is_of_frame && is_first_part) return begin_frame(fd, frame, bytes, len, offset);
    bool is_awaited = batch->is_half && frame == batch->offset + (off_t)batch->last_frame;
    if (is_of_frame && is_awaited) return complete_frame(fd, bytes, len, offset);
    if (!send_batch(fd)) return -1;
    /* The frame was not gathered, and it may be the commit frame. */
    if (is_header) batch->wal = 0;
    return next_pwrite(fd, bytes, len, offset);
}
