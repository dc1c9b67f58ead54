/* A queue for the write lock, among the threads and processes of one machine.
 *
 * SQLite does not queue. A connection that finds the lock taken releases its snapshot, sleeps for up to 100 ms and tries again
 * (btreeBeginTrans, btree.c). So the lock is often free while its waiters sleep, and newcomers overtake them. This file replaces
 * that sleep with a wait on a futex. Whoever releases the lock wakes the first waiter, and reserves the lock for it.
 *
 * The futex is the *queue word*, at byte 120 of the wal-index, where SQLite only locks and never reads or writes (WalCkptInfo,
 * wal.c). It decides only who asks for the real lock next. It has a deadline, so a process that dies delays the others briefly.
 *
 * This needs SQLite's VFS, because the threads of one process refuse each other without a system call (unixShmLock, os_unix.c).
 * It is therefore not active under LD_PRELOAD alone.
 */

#include "library.h"

#include <limits.h>
#include <sys/vfs.h>

/* From sqlite3.h. */
enum { SQLITE_OK = 0, SQLITE_BUSY = 5, SQLITE_OPEN_MAIN_DB = 0x100, SHM_LOCK = 2, SHM_EXCLUSIVE = 8, SHM_REGION_BYTES = 32768 };

/* From linux/futex.h and linux/magic.h, which musl's headers lack. */
enum { FUTEX_WAIT_BITSET = 9, FUTEX_WAKE_BITSET = 10, FUSE_SUPER_MAGIC = 0x65735546 };

/* Version 3 of sqlite3_io_methods. */
struct file_methods {
    int version;
    void *before_shm[12];
    int (*shm_map)(struct sqlite_file *, int, int, int, void **);
    int (*shm_lock)(struct sqlite_file *, int, int, int);
    void *after_shm[4];
};

/* The beginning of sqlite3_file. */
struct sqlite_file {
    const struct file_methods *methods;
};

enum {
    /* For how long the word says that the lock is taken. A waiter may also exceed its busy timeout by this, so that it keeps its
     * place instead of trying again every few milliseconds. */
    HOLD_MS = 250,
    /* For how long the lock is reserved for a waiter that was woken. */
    RESERVATION_MS = 50,
    /* The first sleep of each wait (sqliteDefaultBusyCallback, main.c). */
    FIRST_SLEEP_US = 1000,
};

/* Where the wal-index counts its transactions, in words from the queue word (iChange of WalIndexHdr, wal.c). */
enum { CHANGE_WORD = (8 - WRITE) / 4 };

/* The flags of the queue word. Its other bits are the deadline in milliseconds, or 0 if the lock is free. */
enum { HAS_WAITERS = 1, IS_RESERVED = 2, FLAG_BITS = 2 };

/* Why a thread is going to sleep. The values are the futex's bits, so that each kind can be woken alone. */
enum cause {
    NO_CAUSE = 0,
    /* It had the lock, but its snapshot was outdated, as after a wait for another node. It goes first. */
    OUTDATED = 1,
    /* The queue word has refused it. */
    QUEUED = 2,
    /* The real lock was taken by a program outside the queue, or by another node. Nobody may wake it. */
    REFUSED = 4,
};

/* What a thread knows of the write lock that it has used last. It waits for one lock at a time. */
static _Thread_local struct {
    /* A sleep passes this address only to the kernel, because the connection may have been closed. */
    _Atomic uint32_t *word;
    /* The word's value for as long as there is a reason to wait, or 0 if there is none. */
    uint32_t seen;
    enum cause cause;
    /* It has slept since its last unlock, so it has a busy handler. */
    bool is_retrying;
    bool goes_first, has_reservation, keeps_turn;
    /* The time that SQLite has counted towards the busy timeout, less the time that has really passed. */
    int64_t unslept_us;
} waiter;

static int (*next_open)(struct vfs *, const char *, struct sqlite_file *, int, int *);
static int (*next_sleep)(struct vfs *, int);
static const struct file_methods *_Atomic next_methods;
static struct file_methods own_methods;
static atomic_flag is_copying_methods = ATOMIC_FLAG_INIT;

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static uint32_t deadline_in(int ms) {
    return (uint32_t)(now_us() / 1000 + ms) << FLAG_BITS;
}

/* A deadline that is too far ahead has wrapped around, or is from another time namespace. */
static bool is_taken(uint32_t word) {
    return word >> FLAG_BITS && (word - deadline_in(0)) >> FLAG_BITS <= HOLD_MS;
}

static bool wake(_Atomic uint32_t *word, int count, enum cause causes) {
    return syscall(SYS_futex, word, FUTEX_WAKE_BITSET, count, NULL, NULL, causes) > 0;
}

/* Returns 0 if this thread may ask for the real lock. Otherwise it returns the word's value, which announces a waiter. */
static uint32_t take_turn(_Atomic uint32_t *word, bool has_reservation) {
    for (uint32_t seen = *word;;) {
        bool must_wait = is_taken(seen) && !(has_reservation && seen & IS_RESERVED);
        uint32_t next = must_wait ? seen | HAS_WAITERS : deadline_in(HOLD_MS) | (seen & HAS_WAITERS);
        if (atomic_compare_exchange_weak(word, &seen, next)) return must_wait ? next : 0;
    }
}

static uint32_t reserve(_Atomic uint32_t *word) {
    return *word = deadline_in(RESERVATION_MS) | IS_RESERVED | HAS_WAITERS;
}

/* Reserves the lock for the first waiter with one of these causes, and returns the word's value. Without one, it frees the lock
 * and returns 0. */
static uint32_t pass_turn(_Atomic uint32_t *word, enum cause causes) {
    uint32_t seen = *word;
    if (!(seen & HAS_WAITERS) && atomic_compare_exchange_strong(word, &seen, 0)) return 0;
    uint32_t reserved = reserve(word);
    if (wake(word, 1, OUTDATED) || wake(word, 1, causes)) return reserved;
    *word = 0;
    /* Somebody may have begun to wait just before that. */
    wake(word, INT_MAX, OUTDATED | causes);
    return 0;
}

static _Atomic uint32_t *queue_word_of(struct sqlite_file *file) {
    void *region = NULL;
    bool is_mapped = next_methods->shm_map(file, 0, SHM_REGION_BYTES, false, &region) == SQLITE_OK && region;
    return is_mapped ? (_Atomic uint32_t *)((char *)region + WRITE) : NULL;
}

static int own_shm_lock(struct sqlite_file *file, int index, int count, int flags) {
    if (flags & SHM_LOCK) waiter.cause = NO_CAUSE;
    bool is_write_lock = index == 0 && count == 1 && flags & SHM_EXCLUSIVE;
    _Atomic uint32_t *word = is_write_lock ? queue_word_of(file) : NULL;
    if (!word) return next_methods->shm_lock(file, index, count, flags);

    bool has_reservation = waiter.has_reservation && waiter.word == word;
    waiter.has_reservation = false;
    waiter.word = word;
    if (!(flags & SHM_LOCK)) {
        int result = next_methods->shm_lock(file, index, count, flags);
        waiter.has_reservation = waiter.keeps_turn;
        if (waiter.keeps_turn) reserve(word);
        waiter.seen = waiter.keeps_turn ? 0 : pass_turn(word, QUEUED | REFUSED);
        /* SQLite sleeps right after an unlock only if it could not use the lock (sqlite3WalBeginWriteTransaction, wal.c). */
        waiter.cause = OUTDATED;
        waiter.goes_first = waiter.is_retrying = waiter.keeps_turn = false;
        return result;
    }
    if ((waiter.seen = take_turn(word, has_reservation))) {
        waiter.cause = waiter.goes_first ? OUTDATED : QUEUED;
        return SQLITE_BUSY;
    }
    uint32_t change = word[CHANGE_WORD];
    int result = next_methods->shm_lock(file, index, count, flags);
    /* After a wait for another node, SQLite releases the lock and asks again with a new snapshot. If the next waiter got the
     * lock in between, this one would wait for another node again, and so on until its timeout. */
    waiter.keeps_turn = result == SQLITE_OK && waiter.is_retrying && word[CHANGE_WORD] != change;
    if (result != SQLITE_OK) {
        pass_turn(word, QUEUED);
        waiter.seen = atomic_fetch_or(word, HAS_WAITERS) | HAS_WAITERS;
        waiter.cause = REFUSED;
    }
    return result;
}

static int own_sleep(struct vfs *vfs, int microseconds) {
    enum cause cause = waiter.cause;
    waiter.cause = NO_CAUSE;
    if (cause == NO_CAUSE) return next_sleep(vfs, microseconds);

    waiter.is_retrying = true;
    waiter.goes_first = cause == OUTDATED;
    if (microseconds == FIRST_SLEEP_US) waiter.unslept_us = 0;
    int64_t start = now_us();
    int64_t extra_us = waiter.unslept_us + (cause == REFUSED ? 0 : HOLD_MS * 1000);
    int64_t end = start + microseconds + (extra_us > 0 ? extra_us : 0);
    struct timespec until = {.tv_sec = end / 1000000, .tv_nsec = end % 1000000 * 1000};
    if (waiter.seen) {
        waiter.has_reservation = syscall(SYS_futex, waiter.word, FUTEX_WAIT_BITSET, waiter.seen, &until, NULL, cause) == 0;
    }
    /* Another attempt has changed the word, which does not mean that the real lock is free. */
    if (cause == REFUSED && !waiter.has_reservation && errno == EAGAIN) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
    waiter.unslept_us += microseconds - (now_us() - start);
    return microseconds;
}

static bool is_on_fuse(const char *path) {
    struct statfs file_system;
    return path && statfs(path, &file_system) == 0 && file_system.f_type == FUSE_SUPER_MAGIC;
}

static int own_open(struct vfs *vfs, const char *path, struct sqlite_file *file, int flags, int *opened_flags) {
    int result = next_open(vfs, path, file, flags, opened_flags);
    if (result != SQLITE_OK || !(flags & SQLITE_OPEN_MAIN_DB) || file->methods->version != 3 || !file->methods->shm_map) return result;
    if (!atomic_flag_test_and_set(&is_copying_methods)) {
        own_methods = *file->methods;
        own_methods.shm_lock = own_shm_lock;
        next_methods = file->methods;
    }
    if (file->methods == next_methods && is_on_fuse(path)) file->methods = &own_methods;
    return result;
}

void install_write_queue(struct vfs *vfs, vfs_find_call *find) {
    /* The queue serves one copy of SQLite, and only if no other copy of this library does. */
    struct vfs *unchanged = find("unix-none");
    if (next_open || !unchanged || unchanged->open != vfs->open) return;
    next_open = vfs->open;
    next_sleep = vfs->sleep;
    atomic_thread_fence(memory_order_release);
    vfs->sleep = own_sleep;
    vfs->open = own_open;
}
