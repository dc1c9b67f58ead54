/* Caches the locks of SQLite's wal-index in the program, so that most read transactions need no request to the *daemon*, the
 * litefs-py process behind the FUSE mount.
 *
 * A read lock that the daemon has granted stays with the program when SQLite releases it, and a word of shared memory says that
 * it is idle. SQLite's next lock only changes that word back. The daemon takes an idle lock away when it is in somebody's way.
 * These words are the *lock cache*, a small file that the daemon offers beside each wal-index, and that both sides map
 * (src/logic/locks/cached.rs is the daemon's side). The write lock stays in the same way, but only after a commit, and
 * only if the daemon has offered that.
 *
 * A lock's word changes like this:
 *
 *   ABSENT -> HELD   The daemon, when it grants a real request.
 *   HELD -> IDLE     This file, in place of an unlock.
 *   IDLE -> HELD     This file, in place of a request.
 *   HELD -> ABSENT   The daemon, when it wants the lock back. SQLite's unlock is then a real request. Also this file, for a write
 *                    lock without a commit.
 *   IDLE -> ABSENT   The daemon, when it takes the lock away. It passes through a fourth state, which this file never matches.
 *
 * library.c calls `set_lock`, at the end of the file, for each lock, and `take_write_lock` and `keep_write_lock` for the write lock.
 * The daemon also publishes facts in the cache, which `litefs_native_txid` and `needs_syncs` read.
 *
 * The wal-index has READERS read locks, one byte each from the offset READ0 on. SQLite locks the byte DMS when it opens the file.
 *
 * # Rules
 *
 * - **A child inherits no lock cache.** A child process does not inherit a lock cache at fork. Without this, the child ends its
 *   copy of a transaction, and so frees its parent's lock.
 * - **One real lock a second.** At least one lock a second is a real request to the daemon. Without this, programs keep reading
 *   stale rows forever after the daemon has died.
 */

#include "library.h"

/* F_GETLK of this byte asks the daemon for a lock cache. The offset also stands for the cache's layout, so an incompatible
 * version would have to use another one. */
#define ASK_BYTE (((off_t)1 << 40) + 1)

/* A cache is asked for after this many read locks. A connection that reads less often gains nothing. */
enum { LOCKS_BEFORE_ASKING = 16 };

/* Room for the name of a lock cache. */
enum { NAME_BYTES = 40 };

/* The states of a lock in the cache: the program does not have it, SQLite is using it, or it is kept for the next use. */
enum { ABSENT = 0, HELD = 1, IDLE = 2 };

/* The memory that is shared with the daemon. */
struct lock_cache {
    _Atomic uint32_t locks[READERS];
    /* The daemon has given this cache up. */
    _Atomic uint32_t has_ended;
    _Atomic uint32_t write_lock;
    /* Tells the daemon that the write lock was taken from this cache, so the next write belongs to a new transaction. */
    _Atomic uint32_t writes_again;
    /* A commit may return before a quorum has it. */
    _Atomic uint32_t needs_syncs;
    /* The last committed transaction, and the last one that a new reader sees. They are 0 if they are unknown. */
    _Atomic uint32_t committed_txid, visible_txid;
};

/* The stages of a descriptor, as opposed to the states of a lock above. COUNTING counts its locks until a cache is worth asking
 * for. In CHANGING, a thread is mapping or removing its cache. CACHING has a cache, and WITHOUT has asked and got none. */
enum { COUNTING, CHANGING, CACHING, WITHOUT };

/* What the library knows about one file descriptor of a wal-index. */
struct descriptor {
    _Atomic int stage;
    _Atomic int locks_taken;
    /* The second in which the daemon last granted a lock. */
    _Atomic long granted_second;
    /* The hash of the file's path, from the request for a cache on, even if that has failed. */
    _Atomic uint64_t path_hash;
    /* `forget` puts plain memory at this address instead of unmapping it, so no thread can fault on it. */
    struct lock_cache *cache;
};

/* The table of all descriptors, by their numbers. Those that have asked for a cache are below `end`. */
static struct {
    _Atomic int end;
    struct descriptor of[DESCRIPTORS_MAX];
} *descriptors;

bool begin_read_locks(void) {
    descriptors = process_memory(sizeof *descriptors);
    return descriptors != NULL;
}

/* Changes the stage of a descriptor if that is `from`, and returns whether it was. */
static bool move_on(struct descriptor *descriptor, int from, int to) {
    return atomic_compare_exchange_strong(&descriptor->stage, &from, to);
}

/* Opens the lock cache that the daemon offers for a wal-index. `path` is that of the wal-index, and is overwritten. Returns -1
 * if there is no offer. */
static int open_cache(int fd, char path[PATH_BYTES + NAME_BYTES]) {
    struct flock offer = {.l_type = F_RDLCK, .l_whence = SEEK_SET, .l_start = ASK_BYTE, .l_len = 1};
    /* The daemon answers with F_RDLCK, and with the cache's id in l_start. No real lock gives this answer, because a read lock is
     * not in the way of another. */
    if (next_fcntl(fd, F_GETLK, &offer) != 0 || offer.l_type != F_RDLCK) return -1;

    char *slash = strrchr(path, '/');
    if (!slash) return -1;
    snprintf(slash, NAME_BYTES, "/.litefs-locks-%llx", (unsigned long long)offer.l_start);
    return open(path, O_RDWR | O_CLOEXEC | O_NOFOLLOW);
}

/* Maps the lock cache, at the descriptor's earlier address if it has one. Returns whether that has worked. */
static bool map_cache(struct descriptor *descriptor, int fd, char path[PATH_BYTES + NAME_BYTES]) {
    int file = open_cache(fd, path);
    if (file < 0) return false;
    int flags = MAP_SHARED | (descriptor->cache ? MAP_FIXED : 0);
    void *cache = mmap(descriptor->cache, sizeof *descriptor->cache, PROT_READ | PROT_WRITE, flags, file, 0);
    close(file);
    descriptor->cache = cache == MAP_FAILED ? NULL : cache;
    if (!descriptor->cache) return false;
    madvise(cache, sizeof *descriptor->cache, MADV_DONTFORK);
    return true;
}

static long present_second(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return now.tv_sec;
}

/* FNV-1a. */
static uint64_t hash_of(const char *path) {
    uint64_t hash = 0xcbf29ce484222325;
    while (*path) hash = (hash ^ (unsigned char)*path++) * 0x100000001b3;
    return hash;
}

/* Asks the daemon for a lock cache, unless that was done. Returns whether the descriptor has one. */
bool ask_for_cache(int fd) {
    struct descriptor *descriptor = &descriptors->of[fd];
    if (move_on(descriptor, COUNTING, CHANGING)) {
        char path[PATH_BYTES + NAME_BYTES];
        path_of(fd, path);
        descriptor->path_hash = hash_of(path);
        int end = descriptors->end;
        while (end <= fd && !atomic_compare_exchange_weak(&descriptors->end, &end, fd + 1)) {}
        descriptor->stage = map_cache(descriptor, fd, path) ? CACHING : WITHOUT;
    }
    return descriptor->stage == CACHING;
}

/* Returns the id of the last committed transaction of the database whose wal-index has this path, or with `must_be_visible` of
 * the last one that a new reader sees. Returns 0 if the caller has to ask the daemon. It has to if the process has two such files
 * open, because one of them belongs to a deleted database or to an earlier mount. */
uint32_t litefs_native_txid(const char *index_path, bool must_be_visible) {
    uint64_t hash = hash_of(index_path);
    struct descriptor *found = NULL;
    for (int fd = 0; descriptors && fd < descriptors->end; fd++) {
        struct descriptor *descriptor = &descriptors->of[fd];
        if (descriptor->path_hash != hash) continue;
        if (descriptor->stage != CACHING) return 0;
        if (descriptor->cache->has_ended) continue;
        if (found) return 0;
        found = descriptor;
    }
    if (!found) return 0;
    if (!must_be_visible) return found->cache->committed_txid;
    /* If this daemon has died, the next one may show less for a while than this cache says. So the number counts only if the
     * daemon has granted a lock in this second, and so was alive just now. */
    return found->granted_second == present_second() ? found->cache->visible_txid : 0;
}

/* Resets a descriptor. It puts plain memory in the place of the cache, which would keep the mount busy. */
static void forget(struct descriptor *descriptor) {
    descriptor->locks_taken = 0;
    descriptor->path_hash = 0;
    move_on(descriptor, WITHOUT, COUNTING);
    if (!move_on(descriptor, CACHING, CHANGING)) return;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED;
    if (mmap(descriptor->cache, sizeof *descriptor->cache, PROT_READ | PROT_WRITE, flags, -1, 0) != MAP_FAILED) {
        descriptor->stage = COUNTING;
    }
}

/* Resets the descriptors whose caches the daemon has given up. */
static void forget_ended(void) {
    for (int fd = 0; fd < descriptors->end; fd++) {
        struct descriptor *descriptor = &descriptors->of[fd];
        if (descriptor->stage == CACHING && descriptor->cache->has_ended) forget(descriptor);
    }
}

/* Changes the state of the read lock of this byte in the cache if that is `from`, and returns whether it was. */
static bool turn(struct descriptor *descriptor, off_t byte, uint32_t from, uint32_t to) {
    return descriptor->stage == CACHING &&
           atomic_compare_exchange_strong(&descriptor->cache->locks[byte - READ0], &from, to);
}

/* Takes an idle read lock from the cache, or else asks the daemon. */
static int take_read_lock(int fd, int command, struct flock *lock) {
    struct descriptor *descriptor = &descriptors->of[fd];
    long second = present_second();
    /* The first lock of each second is a real request, or nobody would notice that the daemon has died. */
    if (descriptor->granted_second == second && turn(descriptor, lock->l_start, IDLE, HELD)) return 0;

    if (descriptor->stage == COUNTING && ++descriptor->locks_taken >= LOCKS_BEFORE_ASKING) ask_for_cache(fd);
    int result = next_fcntl(fd, command, lock);
    if (result == 0) descriptor->granted_second = second;
    return result;
}

/* Like `turn`, for the write lock. */
static bool turn_write_lock(int fd, uint32_t from, uint32_t to) {
    struct descriptor *descriptor = &descriptors->of[fd];
    return descriptor->stage == CACHING && atomic_compare_exchange_strong(&descriptor->cache->write_lock, &from, to);
}

/* Takes the write lock if it is idle in the cache. Returns true if it has, so that the daemon needs no request. */
bool take_write_lock(int fd) {
    if (!turn_write_lock(fd, IDLE, HELD)) return false;
    descriptors->of[fd].cache->writes_again = 1;
    return true;
}

/* Releases the write lock in the cache. After a commit it stays there as idle, and the result is true: the caller skips the real
 * unlock. Without a commit, or if the daemon wants the lock back, the result is false. */
bool keep_write_lock(int fd, bool has_committed) {
    return turn_write_lock(fd, HELD, has_committed ? IDLE : ABSENT) && has_committed;
}

/* Whether a sync of the WAL has to reach the daemon. In doubt, it has. */
bool needs_syncs(int fd) {
    struct descriptor *descriptor = &descriptors->of[fd];
    return descriptor->stage != CACHING || descriptor->cache->has_ended || descriptor->cache->needs_syncs;
}

/* Takes or releases a lock, and returns what fcntl does. Only read locks are served from the cache here. */
int set_lock(int fd, int command, struct flock *lock) {
    struct descriptor *descriptor = &descriptors->of[fd];
    if (lock->l_len == 1 && lock->l_start >= READ0 && lock->l_start < READ0 + READERS) {
        if (lock->l_type == F_RDLCK) return take_read_lock(fd, command, lock);
        if (lock->l_type == F_UNLCK && turn(descriptor, lock->l_start, HELD, IDLE)) return 0;
    } else if (lock->l_start == DMS) {
        /* SQLite has opened a wal-index, perhaps under the number of an earlier one (unixLockSharedMemory). */
        forget(descriptor);
    } else if (lock->l_type == F_UNLCK && lock->l_len == 0) {
        /* SQLite does this last when it closes a database (posixUnlock). */
        forget_ended();
    }
    return next_fcntl(fd, command, lock);
}
