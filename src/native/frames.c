/* Gathers SQLite's writes of WAL frames in a buffer, because each write to the FUSE mount costs a round trip to its *daemon*.
 *
 * A frame has two *parts*, a header and a page, which SQLite writes with one call each. Their order depends on its version and on
 * the frame (walWriteOneFrame, wal.c). During a *hold*, the time for which it has the write lock, this file copies consecutive
 * frames into a buffer, the *batch*, and sends them with one call. One transaction of the process gathers at a time. Others write
 * directly.
 *
 * The daemon replicates a transaction when it gets the commit frame, whose header marks it as such. So the call that completes a
 * commit frame must send the batch, and wait for the answer. With header and then page, that call is the page's. With page and
 * then header, it is the header's. The first part of a new frame can always wait, because the second is still to come. A write to
 * an earlier frame cannot, because no other call need follow it. Only a rollback leaves frames unsent.
 *
 * The batch goes through these states:
 *
 *   State          Fields            Entered by
 *   unused         index == 0        `end_hold`, when the write lock is released
 *   whole frames   half == NO_PART   `begin_batch`, `complete_frame` or `send_batch`; the last one also empties the buffer
 *   half a frame   half != NO_PART   the first part of a new frame, which becomes `furthest_frame`
 *   stopped        wal == 0          sending a commit frame's header, or a write that is no part; the rest goes directly
 *
 * # Rules
 *
 * - **Buffered frames go out with the commit.** Buffered frames are sent with the commit frame, and before they are read or
 *   synced. A frame is buffered only when its transaction first writes it, in whichever order. Without this, COMMIT returns, and
 *   no node has the transaction.
 */

#include "library.h"

/* HEADER_BYTES is the size of a frame's header, and WAL_HEADER_BYTES that of the file's. */
enum { WAL_HEADER_BYTES = 32, HEADER_BYTES = 24, PAGE_BYTES_MIN = 512, PAGE_BYTES_MAX = 65536, BUFFER_BYTES = 256 << 10 };

/* Which part of a frame a write is. NO_PART is any other write. */
enum part { NO_PART, HEADER, PAGE };

/* The batch. Its first four fields are file descriptors, stored plus one so that 0 is none. */
static struct {
    /* The wal-index whose write lock was taken last, until a frame is written. */
    _Atomic int newest_hold;
    /* The wal-index and the WAL of the transaction that gathers. Only its connection uses the fields below. */
    _Atomic int index, wal;
    /* Its WAL, from the answer to its commit frame until it releases the write lock. */
    _Atomic int committed_wal;
    /* The errno of a failed send. After that, the WAL has a gap, so nothing more of the transaction may succeed. */
    int error;
    /* The page size. It is 0 until the transaction has written a page. */
    size_t page_bytes;
    /* The offset of the furthest frame that the transaction has written to. */
    off_t furthest_frame;
    /* The one part that this frame has, while the other is awaited. It is NO_PART if the frame is whole. */
    enum part half;
    /* The buffer has `len` bytes, which belong at this offset of the WAL. */
    off_t offset;
    size_t len;
    unsigned char bytes[BUFFER_BYTES];
} *batch;

void begin_frames(void) {
    batch = process_memory(sizeof *batch);
}

/* Notes that the write lock of this wal-index was taken, so that its first frame may begin a batch. */
void begin_hold(int index_fd) {
    if (batch) batch->newest_hold = index_fd + 1;
}

/* Ends the batch of this wal-index, and discards what is unsent. Returns whether its transaction has committed. */
bool end_hold(int index_fd) {
    if (!batch) return false;
    atomic_compare_exchange_strong(&batch->newest_hold, &(int){index_fd + 1}, 0);
    if (batch->index != index_fd + 1) return false;
    batch->wal = 0;
    bool has_committed = atomic_exchange(&batch->committed_wal, 0) != 0;
    batch->index = 0;
    return has_committed;
}

/* Whether `fd` is the WAL of the database with this wal-index, according to their paths. */
static bool is_wal_of(int fd, int index_fd) {
    char wal[PATH_BYTES], index[PATH_BYTES];
    size_t len = path_of(fd, wal);
    return len > 4 && path_of(index_fd, index) == len && memcmp(wal, index, len - 4) == 0 &&
           strcmp(wal + len - 4, "-wal") == 0;
}

/* Begins a batch, and returns whether it has. That happens with the first write of a hold to its frames, or not at all. */
static bool begin_batch(int fd, enum part part, off_t offset) {
    int index = batch && offset >= WAL_HEADER_BYTES ? batch->newest_hold : 0;
    if (!index) return false;
    bool is_wal = is_wal_of(fd, index - 1);
    /* A temporary file may be written before the first frame. */
    if (!is_wal && part == NO_PART) return false;
    /* Each hold has one chance, which is used up here even if the frame belongs to another database. A batch that began later
     * would not know which frames the transaction has already written. */
    if (!atomic_compare_exchange_strong(&batch->newest_hold, &(int){index}, 0)) return false;
    /* Claim the buffer, unless another transaction has it. */
    if (!is_wal || !atomic_compare_exchange_strong(&batch->index, &(int){0}, index)) return false;
    batch->error = 0;
    batch->page_bytes = 0;
    batch->furthest_frame = 0;
    batch->half = NO_PART;
    batch->len = 0;
    batch->wal = fd + 1;
    return true;
}

static bool is_gathering(int fd) {
    return batch && fd >= 0 && batch->wal == fd + 1;
}

/* Writes a range of the buffer to the WAL, and stores a failure in `batch->error`. */
static void send_bytes(int fd, size_t from, size_t to) {
    while (from < to && !batch->error) {
        ssize_t more = next_pwrite(fd, batch->bytes + from, to - from, batch->offset + from);
        if (more > 0) from += more;
        else if (more == 0 || errno != EINTR) batch->error = more == 0 ? ENOSPC : errno;
    }
}

/* Whether this is the header of a commit frame. The size of the database is 0 in all others (file format, 4.1). */
static bool is_commit(const unsigned char *header) {
    return header[4] | header[5] | header[6] | header[7];
}

/* Sends and empties the buffer. Returns false if a send has failed. If the last frame has only its page, the buffer has a hole
 * where its header belongs, which is skipped. Once the daemon has the header of a commit frame, any write may be the last. So
 * this stops the gathering then. */
static bool send_batch(int fd) {
    /* Where the last frame begins in the buffer. */
    size_t last = batch->len ? batch->furthest_frame - batch->offset : 0;
    bool lacks_header = batch->half == PAGE;
    bool has_commit = batch->len && !lacks_header && is_commit(batch->bytes + last);
    if (lacks_header) send_bytes(fd, 0, last);
    send_bytes(fd, lacks_header ? last + HEADER_BYTES : 0, batch->len);
    batch->half = NO_PART;
    batch->len = 0;
    if (batch->error) errno = batch->error;
    else if (has_commit) batch->wal = 0;
    return !batch->error;
}

/* These two send the batch if a sync, or a read up to the offset `end`, needs it. They return false on failure. */
bool send_before_sync(int fd) {
    return !is_gathering(fd) || send_batch(fd);
}

bool send_before_read(int fd, off_t end) {
    /* Earlier frames can be read also after an error, as a rollback does. */
    return !is_gathering(fd) || end <= batch->offset || send_batch(fd);
}

/* Whether a sync of this WAL can be skipped, because the daemon has answered its commit frame only once a quorum had it. */
bool is_committed_wal(int fd) {
    return batch && fd >= 0 && batch->committed_wal == fd + 1 && !needs_syncs(batch->index - 1);
}

/* Which part of a frame a write is, by its size and place (file format, 4.1). `page_bytes` is 0 if it is unknown. */
static enum part part_of(size_t len, off_t offset, size_t page_bytes) {
    if (offset < WAL_HEADER_BYTES) return NO_PART;
    size_t at = offset - WAL_HEADER_BYTES;
    if (len == HEADER_BYTES) return !page_bytes || at % (HEADER_BYTES + page_bytes) == 0 ? HEADER : NO_PART;
    bool is_page_size = page_bytes ? len == page_bytes : len >= PAGE_BYTES_MIN && len <= PAGE_BYTES_MAX && !(len & (len - 1));
    return is_page_size && at % (HEADER_BYTES + len) == HEADER_BYTES ? PAGE : NO_PART;
}

/* Copies a write into the buffer. */
static void gather(const unsigned char *bytes, size_t len, off_t offset) {
    size_t at = offset - batch->offset;
    memcpy(batch->bytes + at, bytes, len);
    if (batch->len < at + len) batch->len = at + len;
}

/* Call this when the last frame has both parts. It sends the batch at a commit frame, or if the buffer has no room for another
 * frame. Returns false if a send has failed. */
static bool complete_frame(int fd) {
    batch->half = NO_PART;
    bool commits = is_commit(batch->bytes + (batch->furthest_frame - batch->offset));
    bool is_full = batch->len + HEADER_BYTES + PAGE_BYTES_MAX > BUFFER_BYTES;
    if ((commits || is_full) && !send_batch(fd)) return false;
    /* What follows a commit frame is padding, or headers alone (walRewriteChecksums). */
    if (commits) batch->committed_wal = fd + 1;
    return true;
}

/* Replaces pwrite. A write of the gathering transaction is one of three cases:
 *
 * 1. The second part of the last frame. It is gathered, and may cause the batch to be sent.
 * 2. The first part of a new frame. It is gathered.
 * 3. Anything else, such as a page that is written again. The batch is sent, and then the write. */
ssize_t write_or_gather(int fd, const unsigned char *bytes, size_t len, off_t offset) {
    if (!is_gathering(fd) && !begin_batch(fd, part_of(len, offset, 0), offset)) return next_pwrite(fd, bytes, len, offset);

    enum part part = part_of(len, offset, batch->page_bytes);
    if (part == PAGE) batch->page_bytes = len;
    off_t frame = part == PAGE ? offset - HEADER_BYTES : offset;
    /* Case 1. */
    if (part != NO_PART && batch->half != NO_PART && part != batch->half && frame == batch->furthest_frame) {
        gather(bytes, len, offset);
        return complete_frame(fd) ? (ssize_t)len : -1;
    }

    /* The batch is sent first, unless this is a new frame that follows it directly. */
    bool is_new = part != NO_PART && frame > batch->furthest_frame;
    bool follows = is_new && batch->len && batch->half == NO_PART && frame == batch->offset + (off_t)batch->len;
    if (!follows && !send_batch(fd)) return -1;
    /* Case 2, unless `send_batch` has just stopped the gathering. */
    if (is_new && is_gathering(fd)) {
        if (!follows) batch->offset = frame;
        batch->furthest_frame = frame;
        batch->half = part;
        gather(bytes, len, offset);
        return len;
    }
    /* Case 3. Gathering stops at the header of a commit frame, and at a write of another shape, which may hold a part of one. */
    if (part == NO_PART || (part == HEADER && is_commit(bytes))) batch->wal = 0;
    return next_pwrite(fd, bytes, len, offset);
}
