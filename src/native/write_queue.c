/* A fair queue for SQLite's write lock on a litefs-py mount, among the threads and processes of one machine. connections.c calls
 * it around each attempt to take the *real* lock, which is SQLite's own, and which another node of the cluster may hold too.
 *
 * SQLite does not queue. A connection that finds the lock taken releases its snapshot, sleeps for up to 100 ms and tries again
 * (btreeBeginTrans, btree.c). So the lock is often free while its waiters sleep, and newcomers overtake them. This file replaces
 * that sleep with a wait on a futex. Whoever releases the lock wakes the first waiter, and reserves the lock for it.
 *
 * The futex is the *queue word*, a word of the wal-index that SQLite does not use. It decides only whose *turn* it is to ask for
 * the real lock. It has a deadline, so a process that dies delays the others only briefly.
 *
 * SQLite's retry loop drives the steps, and the thread's `waiter` carries the state from one to the next:
 *
 * 1. `take_turn` finds the word taken. It notes the cause QUEUED, and SQLite gets SQLITE_BUSY.
 * 2. SQLite's busy handler sleeps. `own_sleep` sees the cause, and waits on the futex instead.
 * 3. The holder unlocks and calls `end_turn`, whose `pass_turn` marks the word as reserved and wakes one waiter.
 * 4. That waiter notes `has_reservation`. SQLite tries again, and `take_turn` now lets it through.
 * 5. It asks for the real lock. If that is busy, `give_up_turn` notes the cause REFUSED, and it goes back to step 2.
 *
 * This needs SQLite's VFS, because the threads of one process refuse each other without a system call (unixShmLock, os_unix.c).
 * It is therefore not active under LD_PRELOAD alone.
 */

#include "library.h"

#include <limits.h>

/* From linux/futex.h, which musl's headers lack. */
enum { FUTEX_WAIT_BITSET = 9, FUTEX_WAKE_BITSET = 10 };

enum {
    /* This has two uses. It is for how long the word says that the lock is taken. A waiter may also exceed its busy timeout by
     * this, so that it keeps its place instead of trying again every few milliseconds. */
    HOLD_MS = 250,
    /* For how long the lock is reserved for a waiter that was woken. */
    RESERVATION_MS = 50,
    /* The first sleep of each wait (sqliteDefaultBusyCallback, main.c). */
    FIRST_SLEEP_US = 1000,
};

/* The flags of the queue word. Its other bits are the deadline in milliseconds, or 0 if the lock is free. */
enum { HAS_WAITERS = 1, IS_RESERVED = 2, FLAG_BITS = 2 };

/* Why a thread is going to sleep. The values are the futex's bits, so that each kind can be woken alone. */
enum cause {
    NO_CAUSE = 0,
    /* It had the lock, but its snapshot was outdated (SQLITE_BUSY_SNAPSHOT), as after a wait for another node. It goes first. */
    OUTDATED = 1,
    /* The queue word says that it is another thread's turn. */
    QUEUED = 2,
    /* The real lock was taken by a program outside the queue, or by another node. Possibly nobody will wake it. */
    REFUSED = 4,
};

/* What a thread knows of the write lock that it has used last. It waits for one lock at a time. */
static _Thread_local struct {
    /* The queue word. A sleep passes this address only to the kernel, because the connection may have been closed. */
    _Atomic uint32_t *word;
    /* The value that this thread has left in the word. The futex waits only while the word still has it. 0 means not to wait. */
    uint32_t seen;
    enum cause cause;
    /* It has slept since its last unlock, so it has a busy handler. */
    bool is_retrying;
    /* Whether it is woken before the other waiters, which keeps the rank of OUTDATED across attempts, and whether the lock is
     * reserved for it. */
    bool goes_first, has_reservation;
    /* The time that SQLite has counted towards the busy timeout, less the time that has really passed. SQLite adds up the sleeps
     * that it asked for, so early wakes would use up the timeout too soon. Later sleeps make up for the difference. */
    int64_t unslept_us;
} waiter;

static int (*next_sleep)(struct vfs *, int);

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

/* A queue word without flags, whose deadline is this far ahead. */
static uint32_t deadline_in(int ms) {
    return (uint32_t)(now_us() / 1000 + ms) << FLAG_BITS;
}

/* Whether the queue word has a deadline that has not passed. One that is too far ahead has wrapped around, or is from another time
 * namespace. */
static bool is_taken(uint32_t word) {
    /* The difference is the number of milliseconds that remain. After the deadline, it wraps around to a large number. */
    return word >> FLAG_BITS && (word - deadline_in(0)) >> FLAG_BITS <= HOLD_MS;
}

/* Wakes up to `count` waiters with one of these causes, and returns whether there was any. */
static bool wake(_Atomic uint32_t *word, int count, enum cause causes) {
    return syscall(SYS_futex, word, FUTEX_WAKE_BITSET, count, NULL, NULL, causes) > 0;
}

/* Marks the lock as reserved, and returns the word's new value. */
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

/* Whether the lock of this wal-index is reserved for this thread, which is about to ask for it. */
bool is_next_writer(_Atomic uint32_t *index) {
    return waiter.has_reservation && waiter.word == &index[QUEUE_WORD];
}

/* Call this before asking for the real lock. Returns whether the thread may. Otherwise its next sleep lasts until its turn. */
bool take_turn(_Atomic uint32_t *index) {
    bool has_reservation = is_next_writer(index);
    waiter.has_reservation = false;
    waiter.word = &index[QUEUE_WORD];
    for (uint32_t seen = *waiter.word;;) {
        bool must_wait = is_taken(seen) && !(has_reservation && seen & IS_RESERVED);
        waiter.seen = must_wait ? seen | HAS_WAITERS : deadline_in(HOLD_MS) | (seen & HAS_WAITERS);
        if (!atomic_compare_exchange_weak(waiter.word, &seen, waiter.seen)) continue;
        if (must_wait) waiter.cause = waiter.goes_first ? OUTDATED : QUEUED;
        return !must_wait;
    }
}

/* Call this when the thread had its turn, but the real lock was busy. It lets a queued thread try, and prepares to wait. */
void give_up_turn(_Atomic uint32_t *index) {
    pass_turn(&index[QUEUE_WORD], QUEUED);
    waiter.seen = atomic_fetch_or(&index[QUEUE_WORD], HAS_WAITERS) | HAS_WAITERS;
    waiter.cause = REFUSED;
}

/* Call this after releasing the real lock. It passes the turn on, unless this thread is about to retry with a new snapshot. */
void end_turn(_Atomic uint32_t *index, bool was_outdated) {
    waiter.word = &index[QUEUE_WORD];
    /* SQLite asks again with a new snapshot if it has a busy handler. If the next waiter got the lock in between, this one might
     * wait for another node again, and so on until its timeout. */
    waiter.has_reservation = was_outdated && waiter.is_retrying;
    if (waiter.has_reservation) reserve(waiter.word);
    waiter.seen = waiter.has_reservation ? 0 : pass_turn(waiter.word, QUEUED | REFUSED);
    waiter.cause = was_outdated ? OUTDATED : NO_CAUSE;
    waiter.goes_first = waiter.is_retrying = false;
}

/* Clears any cause when the thread asks for a lock, so that an unrelated sleep is not taken for a wait for the write lock. */
void forget_refusal(void) {
    waiter.cause = NO_CAUSE;
}

/* Replaces the xSleep of the VFS. The sleep of a busy handler that waits for the write lock ends when it is this thread's turn,
 * and any other sleep stays as it is. */
static int own_sleep(struct vfs *vfs, int microseconds) {
    enum cause cause = waiter.cause;
    waiter.cause = NO_CAUSE;
    if (cause == NO_CAUSE) return next_sleep(vfs, microseconds);

    waiter.is_retrying = true;
    waiter.goes_first = cause == OUTDATED;
    if (microseconds == FIRST_SLEEP_US) waiter.unslept_us = 0;
    /* The wait may last as long as SQLite asks, plus what earlier sleeps fell short. A waiter that can count on being woken gets
     * HOLD_MS more. */
    int64_t start = now_us();
    int64_t extra_us = waiter.unslept_us + (cause == REFUSED ? 0 : HOLD_MS * 1000);
    int64_t end = start + microseconds + (extra_us > 0 ? extra_us : 0);
    struct timespec until = {.tv_sec = end / 1000000, .tv_nsec = end % 1000000 * 1000};
    if (waiter.seen) {
        waiter.has_reservation = syscall(SYS_futex, waiter.word, FUTEX_WAIT_BITSET, waiter.seen, &until, NULL, cause) == 0;
    }
    /* EAGAIN says that another attempt has changed the word. That does not mean that the real lock is free, so sleep the rest.
     * With REFUSED, `seen` is never 0, so the futex call was made. */
    if (cause == REFUSED && !waiter.has_reservation && errno == EAGAIN) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
    waiter.unslept_us += microseconds - (now_us() - start);
    return microseconds;
}

void install_write_queue(struct vfs *vfs) {
    next_sleep = vfs->sleep;
    atomic_thread_fence(memory_order_release);
    vfs->sleep = own_sleep;
}
