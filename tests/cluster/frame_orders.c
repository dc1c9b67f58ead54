/* Gives src/native/frames.c the writes of a transaction in every order and split, and compares the WAL that the daemon gets
 * with the one that was written. It prints each transaction that fails, and how many it has tried. */

#include "../../src/native/frames.c"

enum { INDEX_FD = 3, WAL_FD = 4, PAGE_BYTES = 1024, FRAME_BYTES = HEADER_BYTES + PAGE_BYTES, STEPS = 3, FAILURES_MAX = 10 };
enum { WAL_BYTES = WAL_HEADER_BYTES + (STEPS + 2) * FRAME_BYTES };

/* A way to write a frame: the ranges of its calls, in their order. */
struct way {
    int count;
    struct range { int from, to; } ranges[3];
};

/* What a transaction does before its commit frame. The ways to write a frame follow these. */
enum step { NOTHING, SPILL_FIRST_AGAIN, SPILL_LAST_AGAIN, ROLL_BACK_ONE, ROLL_BACK_ALL, READ_LAST, SYNC, WRITE_FRAME };

static struct way ways[32];
static int way_count;

static struct {
    unsigned char written[WAL_BYTES], sent[WAL_BYTES], filler;
    int frames, sends;
    /* The number of the send that fails, or 0. */
    int failing_send;
    const char *fault;
    bool has_error;
} wal;
static int tried, failures;

/* What frames.c needs of the other files. */

void *process_memory(size_t len) { return calloc(1, len); }
bool needs_syncs(int fd) { return fd < 0; }
size_t path_of(int fd, char path[PATH_BYTES]) { return sprintf(path, "/a.db-%s", fd == WAL_FD ? "wal" : "shm"); }

static off_t offset_of(int frame) { return WAL_HEADER_BYTES + frame * FRAME_BYTES; }

ssize_t next_pwrite(int fd, const void *bytes, size_t len, off_t offset) {
    if (fd != WAL_FD || offset + len > WAL_BYTES) abort();
    if (++wal.sends == wal.failing_send) {
        errno = EIO;
        return -1;
    }
    memcpy(wal.sent + offset, bytes, len);
    /* The daemon takes a commit frame that comes in one call for complete, also one that has no checksum yet. */
    for (off_t at = offset_of(0); at + FRAME_BYTES <= offset + (off_t)len; at += FRAME_BYTES) {
        bool is_final = memcmp(wal.sent + at, wal.written + at, FRAME_BYTES) == 0;
        if (at >= offset && is_commit(wal.sent + at) && !is_final) wal.fault = "the commit frame has the page of an earlier one";
    }
    return len;
}

/* The calls of a writer. */

static void put(off_t offset, size_t len) {
    if (write_or_gather(WAL_FD, wal.written + offset, len, offset) != (ssize_t)len) wal.has_error = true;
}

static bool is_sent(off_t from, off_t to) { return wal.has_error || memcmp(wal.written + from, wal.sent + from, to - from) == 0; }

static void fill_page(int frame) { memset(wal.written + offset_of(frame) + HEADER_BYTES, ++wal.filler, PAGE_BYTES); }

static void fill_frame(int frame, bool commits) {
    unsigned char *header = wal.written + offset_of(frame);
    memset(header, ++wal.filler, HEADER_BYTES);
    memset(header + 4, 0, 4);
    header[7] = commits;
    fill_page(frame);
}

static void write_frame(const struct way *way, bool commits) {
    off_t at = offset_of(wal.frames);
    fill_frame(wal.frames++, commits);
    for (int i = 0; i < way->count; i++) put(at + way->ranges[i].from, way->ranges[i].to - way->ranges[i].from);
}

static void take_step(int step) {
    int last = wal.frames - 1;
    if (step >= WRITE_FRAME) {
        write_frame(&ways[step - WRITE_FRAME], false);
    } else if (wal.frames == 0 || step == NOTHING) {
        return;
    } else if (step == SPILL_FIRST_AGAIN || step == SPILL_LAST_AGAIN) {
        int frame = step == SPILL_LAST_AGAIN ? last : 0;
        fill_page(frame);
        put(offset_of(frame) + HEADER_BYTES, PAGE_BYTES);
    } else if (step == ROLL_BACK_ONE || step == ROLL_BACK_ALL) {
        wal.frames = step == ROLL_BACK_ONE ? last : 0;
    } else {
        wal.has_error |= step == SYNC ? !send_before_sync(WAL_FD) : !send_before_read(WAL_FD, offset_of(wal.frames));
        if (!is_sent(offset_of(step == SYNC ? 0 : last), offset_of(wal.frames))) wal.fault = "a read or a sync has missed a frame";
    }
}

static void begin(int failing_send) {
    memset(&wal, 0, sizeof wal);
    wal.failing_send = failing_send;
    begin_hold(INDEX_FD);
}

static void end(const char *kind, const int *numbers, int count) {
    if (!is_sent(0, offset_of(wal.frames))) wal.fault = "the last write has returned, and the daemon lacks a part";
    end_hold(INDEX_FD);
    tried++;
    if (!wal.fault || failures++ >= FAILURES_MAX) return;
    printf("%s", kind);
    for (int i = 0; i < count; i++) printf(" %d", numbers[i]);
    printf(", failing send %d: %s\n", wal.failing_send, wal.fault);
}

/* The generators. */

/* Calls `visit` with each order of the numbers from `done` on. */
static void permute(int *numbers, int count, int done, void (*visit)(const int *, int)) {
    if (done == count) visit(numbers, count);
    for (int i = done; i < count; i++) {
        int first = numbers[done];
        numbers[done] = numbers[i], numbers[i] = first;
        permute(numbers, count, done + 1, visit);
        numbers[i] = numbers[done], numbers[done] = first;
    }
}

static const int *cuts;

static void add_way(const int *order, int count) {
    ways[way_count].count = count;
    for (int i = 0; i < count; i++) ways[way_count].ranges[i] = (struct range){cuts[order[i]], cuts[order[i] + 1]};
    way_count++;
}

/* The first two ways are those of SQLite. */
static void make_ways(void) {
    enum { MIDDLE = HEADER_BYTES + PAGE_BYTES / 2 };
    static const int splits[][4] = {
        {0, HEADER_BYTES, FRAME_BYTES},         {0, FRAME_BYTES}, {0, MIDDLE, FRAME_BYTES}, {0, 6, HEADER_BYTES, FRAME_BYTES},
        {0, HEADER_BYTES, MIDDLE, FRAME_BYTES}, {0, HEADER_BYTES, 2 * HEADER_BYTES, FRAME_BYTES},
    };
    for (size_t i = 0; i < sizeof splits / sizeof *splits; i++) {
        int count = 1;
        for (cuts = splits[i]; cuts[count] != FRAME_BYTES;) count++;
        permute((int[]){0, 1, 2}, count, 0, add_way);
    }
}

/* The last of the numbers is the way of the commit frame. */
static void try_steps(int *steps, int done) {
    if (done <= STEPS) {
        int choices = done < STEPS ? WRITE_FRAME + way_count : way_count;
        for (steps[done] = 0; steps[done] < choices; steps[done]++) try_steps(steps, done + 1);
        return;
    }
    bool is_usual = steps[STEPS] < 2;
    for (int i = 0; i < STEPS; i++) is_usual &= steps[i] == WRITE_FRAME || steps[i] == WRITE_FRAME + 1;
    for (int failing_send = 0; failing_send < 2; failing_send++) {
        begin(failing_send);
        for (int i = 0; i < STEPS; i++) take_step(steps[i]);
        write_frame(&ways[steps[STEPS]], true);
        if (is_usual && !failing_send && wal.sends != 1) wal.fault = "whole frames were not sent with one call";
        if (failing_send && !wal.has_error) wal.fault = "a send has failed, and no call";
        end("steps", steps, STEPS + 1);
    }
}

/* The headers and the pages of several frames, in any order. */
static void try_parts(const int *parts, int count) {
    begin(0);
    for (; wal.frames < count / 2; wal.frames++) fill_frame(wal.frames, wal.frames == count / 2 - 1);
    for (int i = 0; i < count; i++) put(offset_of(parts[i] / 2) + parts[i] % 2 * HEADER_BYTES, parts[i] % 2 ? PAGE_BYTES : HEADER_BYTES);
    end("parts", parts, count);
}

int main(void) {
    begin_frames();
    make_ways();
    try_steps((int[STEPS + 1]){0}, 0);
    permute((int[]){0, 1, 2, 3, 4, 5, 6, 7}, 8, 0, try_parts);
    printf("%d of %d transactions have failed\n", failures, tried);
    return failures != 0;
}
