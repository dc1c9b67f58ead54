/* Wraps the files that SQLite opens on a litefs-py mount, so that its writers queue (write_queue.c) and their commits can form
 * groups.
 *
 * Normally a commit keeps the write lock until the *daemon* behind the mount has its *verdict*: the Raft log's decision that the
 * transaction is committed or refused. In a *group*, a commit returns from its last write before that, so the next writer can go
 * on, and all of them share one round of replication (src/commit/database/group_commits.rs). Its connection waits for the
 * verdict after it has released the write lock, and reports the verdict as the result of COMMIT.
 *
 * The daemon lets nobody read the frames of a group before their verdict. Only a *member* of the group may, while it holds the
 * write lock. The library cannot see statements, so a connection is a member only if its program makes this promise:
 *
 *   PRAGMA litefs_group_commit = on          The program runs the next two as described, and attaches no database.
 *   PRAGMA litefs_group_commit = wait        Before it sees rows of a query, if it has begun to write since the last time.
 *   PRAGMA litefs_group_commit = wait_failed After a constraint has failed, which may have ended the transaction.
 *   PRAGMA litefs_group_commit = off         Ends the promise.
 *
 * The last three fail with an I/O error if the transaction has seen a commit that was refused and withdrawn.
 *
 * A member's commit goes through these steps:
 *
 * 1. `lock_to_write` takes the write lock, and sets WRITER_AWAITS_VERDICT.
 * 2. SQLite writes its frames. If the daemon puts the commit into a group, it sets HAS_GROUP, and answers before the verdict.
 * 3. `unlock_after_writing` releases the lock, wakes the next writer, and then waits. It stores the result in `verdict`.
 * 4. SQLite calls `own_control` to finish the commit, which returns a refusal as the error of COMMIT.
 *
 * `index` is always the mapped wal-index, as 32-bit words. This file uses three of them:
 *
 *   CHANGE_WORD      SQLite's count of commits.
 *   LAST_FRAME_WORD  SQLite's number of the WAL's last frame.
 *   GROUP_WORD       The two flags above, in a word that SQLite leaves unused.
 *
 * A function `own_X` replaces SQLite's method X, and `next` leads to the original.
 */

#include "library.h"

#include <sys/vfs.h>

/* From sqlite3.h. */
enum { OPEN_MAIN_DB = 0x100, OPEN_WAL = 0x80000, FCNTL_PRAGMA = 14, FCNTL_COMMIT_PHASETWO = 22 };
enum { SQLITE_ERROR = 1, SQLITE_NOTFOUND = 12, SQLITE_IOERR_FSYNC = 10 | 4 << 8 };
enum { SHM_LOCK = 2, SHM_EXCLUSIVE = 8, SHM_REGION_BYTES = 32768 };

/* From linux/magic.h, which musl's headers lack. */
enum { FUSE_SUPER_MAGIC = 0x65735546 };

/* What a read of the WAL asks of the daemon, in the high bits of its offset (WalRead, src/commit/file_api.rs). PROVISIONAL is a
 * real read, which does not wait for a verdict as an ordinary one does. The other three read and change nothing. They wait for the
 * verdict up to a frame, and are named for the occasion: after a commit, before a query's rows are seen, or after a write
 * transaction without a commit. */
enum request { PROVISIONAL = 1, COMMIT = 2, QUERY = 3, ROLLBACK = 4 };
enum { REQUEST_SHIFT = 52 };

/* Version 3 of sqlite3_io_methods. */
struct file_methods {
    int version;
    int (*close)(struct sqlite_file *);
    int (*read)(struct sqlite_file *, void *, int, int64_t);
    void *before_control[7];
    int (*control)(struct sqlite_file *, int, void *);
    void *before_shm[2];
    int (*shm_map)(struct sqlite_file *, int, int, int, void **);
    int (*shm_lock)(struct sqlite_file *, int, int, int);
    void *after_shm[4];
};

/* The beginning of sqlite3_file. */
struct sqlite_file {
    const struct file_methods *methods;
};

/* One connection to a database. Its files find it through their methods, and one thread uses it at a time. */
struct connection {
    /* The wrapped methods of the database and of its WAL. */
    struct file_methods methods, wal_methods;
    /* The methods that those replace. */
    const struct file_methods *next, *next_wal;
    /* The WAL, while it is open and wrapped. */
    struct sqlite_file *wal;
    /* The wal-index, from the first lock of a transaction to its end. */
    _Atomic uint32_t *index;
    /* Two values of CHANGE_WORD, the count of commits: when its snapshot began, and when it got the write lock. */
    uint32_t snapshot_change, locked_change;
    /* Whether its program has made the promise, and whether it holds the write lock. */
    bool is_member, is_writing;
    /* It has read the first page of a group without the write lock. */
    bool has_provisional_header;
    /* The verdict on its last write transaction, as a result code. */
    int verdict;
};

static int (*next_open)(struct vfs *, const char *, struct sqlite_file *, int, int *);
/* SQLite's sqlite3_database_file_object, or NULL. */
static struct sqlite_file *(*database_of_wal)(const char *);

static struct connection *connection_of(struct sqlite_file *database) {
    return (struct connection *)database->methods;
}

static struct connection *connection_of_wal(struct sqlite_file *wal) {
    return (struct connection *)((char *)wal->methods - offsetof(struct connection, wal_methods));
}

/* Whether the connection is a member, and the daemon says that its database has a group. */
static bool has_group(struct connection *connection) {
    return connection->is_member && connection->wal && connection->index && connection->index[GROUP_WORD] & HAS_GROUP;
}

/* Waits for the verdict on all commits up to a frame, and returns an I/O error if one was refused. The connection's read lock
 * keeps the WAL from being restarted, so the frame's number stays valid. */
static int await_verdict(struct connection *connection, enum request request, uint32_t frame) {
    char answer;
    int result = connection->next_wal->read(connection->wal, &answer, 1, (int64_t)request << REQUEST_SHIFT | frame);
    return result == SQLITE_OK ? SQLITE_OK : SQLITE_IOERR_FSYNC;
}

/* Reads the WAL. A member that holds the write lock also gets the frames that have no verdict yet. */
static int own_wal_read(struct sqlite_file *file, void *bytes, int len, int64_t offset) {
    struct connection *connection = connection_of_wal(file);
    int (*read)(struct sqlite_file *, void *, int, int64_t) = connection->next_wal->read;
    int64_t provisional = (int64_t)PROVISIONAL << REQUEST_SHIFT | offset;
    if (!has_group(connection)) return read(file, bytes, len, offset);
    if (connection->is_writing) return read(file, bytes, len, provisional);
    /* An ordinary read of a group's frame blocks until the verdict. But SQLite reads the database's first page before it locks
     * (btreeBeginTrans, btree.c), so the next writer would block here, and the whole queue behind it. It may therefore read that
     * page provisionally, which HEADER identifies. That is safe, because a group changes nothing but the page's counters. */
    static const char HEADER[] = "SQLite format 3";
    if (is_next_writer(connection->index) && len >= (int)sizeof HEADER && read(file, bytes, len, provisional) == SQLITE_OK &&
        memcmp(bytes, HEADER, sizeof HEADER) == 0) {
        connection->has_provisional_header = true;
        return SQLITE_OK;
    }
    return read(file, bytes, len, offset);
}

/* Takes the write lock when the queue allows that. `take_turn` asks the queue, and `give_up_turn` lets the next waiter try if the
 * lock itself is then busy. A member tells the daemon that it will wait for its verdict by itself. */
static int lock_to_write(struct sqlite_file *file, int flags) {
    struct connection *connection = connection_of(file);
    _Atomic uint32_t *index = connection->index;
    int result = SQLITE_BUSY;
    if (take_turn(index)) {
        result = connection->next->shm_lock(file, 0, 1, flags);
        if (result != SQLITE_OK) give_up_turn(index);
    }
    if (result == SQLITE_OK) {
        connection->is_writing = true;
        connection->locked_change = index[CHANGE_WORD];
        if (connection->is_member && connection->wal) index[GROUP_WORD] |= WRITER_AWAITS_VERDICT;
    } else if (connection->has_provisional_header) {
        /* It has not become the writer, so it makes up for the wait that `own_wal_read` has skipped. The attempt fails with
         * `result` whatever the verdict is. */
        await_verdict(connection, ROLLBACK, index[LAST_FRAME_WORD]);
    }
    connection->has_provisional_header = false;
    return result;
}

/* Releases the write lock, and wakes the next writer. Only then does a member wait for the verdict on what it has written or seen. */
static int unlock_after_writing(struct sqlite_file *file, int flags) {
    struct connection *connection = connection_of(file);
    _Atomic uint32_t *index = connection->index;
    bool must_wait = has_group(connection);
    bool has_committed = index[CHANGE_WORD] != connection->locked_change;
    /* Another commit came between its snapshot and its lock, so SQLite could not use the lock (SQLITE_BUSY_SNAPSHOT). */
    bool was_outdated = !has_committed && connection->locked_change != connection->snapshot_change;
    uint32_t last_frame = index[LAST_FRAME_WORD];
    if (has_committed) connection->snapshot_change = index[CHANGE_WORD];
    if (connection->is_member) index[GROUP_WORD] &= ~WRITER_AWAITS_VERDICT;
    connection->is_writing = false;
    int result = connection->next->shm_lock(file, 0, 1, flags);
    end_turn(index, was_outdated);
    if (must_wait) connection->verdict = await_verdict(connection, has_committed ? COMMIT : ROLLBACK, last_frame);
    return result;
}

/* SQLite's xShmLock, in which byte 0 is the write lock. A read lock begins a snapshot. */
static int own_shm_lock(struct sqlite_file *file, int byte, int count, int flags) {
    struct connection *connection = connection_of(file);
    bool is_write_lock = byte == 0 && count == 1 && flags & SHM_EXCLUSIVE;
    if (!(flags & SHM_LOCK)) {
        if (is_write_lock && connection->is_writing) return unlock_after_writing(file, flags);
        return connection->next->shm_lock(file, byte, count, flags);
    }
    /* A new attempt begins, so the queue forgets why this thread's last one failed. That has nothing to do with verdicts. */
    forget_refusal();
    void *region = NULL;
    /* This fails for a wal-index that the program may only read. */
    bool is_mapped = connection->next->shm_map(file, 0, SHM_REGION_BYTES, false, &region) == SQLITE_OK && region;
    connection->index = is_mapped ? region : NULL;
    connection->verdict = SQLITE_OK;
    if (is_mapped && is_write_lock) return lock_to_write(file, flags);
    int result = connection->next->shm_lock(file, byte, count, flags);
    if (is_mapped && !(flags & SHM_EXCLUSIVE)) connection->snapshot_change = connection->index[CHANGE_WORD];
    return result;
}

/* Carries out PRAGMA litefs_group_commit, and returns a result code. */
static int handle_pragma(struct connection *connection, const char *value) {
    bool is_off = strcmp(value, "off") == 0, is_after_failure = strcmp(value, "wait_failed") == 0;
    if (strcmp(value, "on") == 0) {
        connection->is_member = true;
        return SQLITE_OK;
    }
    if (!is_off && !is_after_failure && strcmp(value, "wait") != 0) return SQLITE_ERROR;
    if (connection->is_writing && has_group(connection)) {
        int result = await_verdict(connection, QUERY, connection->index[LAST_FRAME_WORD]);
        if (result != SQLITE_OK) return result;
    }
    if (is_off && connection->is_writing) connection->index[GROUP_WORD] &= ~WRITER_AWAITS_VERDICT;
    if (is_off) connection->is_member = false;
    return is_after_failure ? connection->verdict : SQLITE_OK;
}

/* SQLite's xFileControl, which brings the pragma, and through which a refused commit is reported. */
static int own_control(struct sqlite_file *file, int operation, void *argument) {
    struct connection *connection = connection_of(file);
    /* This follows the release of the write lock, and its error is that of COMMIT (pager_end_transaction, pager.c). */
    if (operation == FCNTL_COMMIT_PHASETWO && connection->verdict != SQLITE_OK) {
        int verdict = connection->verdict;
        connection->verdict = SQLITE_OK;
        return verdict;
    }
    /* For a pragma, words[1] is its name, and words[2] its value or NULL. */
    char **words = argument;
    if (operation == FCNTL_PRAGMA && strcmp(words[1], "litefs_group_commit") == 0 && words[2]) {
        /* Success is reported as SQLITE_NOTFOUND. After SQLITE_OK, the statement would have a column without a name
         * (sqlite3Pragma, pragma.c). */
        return handle_pragma(connection, words[2]) ?: SQLITE_NOTFOUND;
    }
    return connection->next->control(file, operation, argument);
}

/* SQLite unmaps the wal-index and closes the WAL before it closes the database (sqlite3WalClose, wal.c). */
static int own_wal_close(struct sqlite_file *file) {
    struct connection *connection = connection_of_wal(file);
    connection->wal = NULL;
    connection->index = NULL;
    file->methods = connection->next_wal;
    return file->methods->close(file);
}

static int own_close(struct sqlite_file *file) {
    struct connection *connection = connection_of(file);
    file->methods = connection->next;
    free(connection);
    return file->methods->close(file);
}

/* Wraps a database that is on a FUSE mount, and leaves any other alone. */
static void wrap_database(struct sqlite_file *file, const char *path) {
    struct statfs file_system;
    if (!path || !file->methods->shm_map || statfs(path, &file_system) != 0 || file_system.f_type != FUSE_SUPER_MAGIC) return;
    struct connection *connection = calloc(1, sizeof *connection);
    if (!connection) return;
    connection->next = file->methods;
    connection->methods = *file->methods;
    connection->methods.close = own_close;
    connection->methods.control = own_control;
    connection->methods.shm_lock = own_shm_lock;
    file->methods = &connection->methods;
}

/* Wraps a WAL if its database is wrapped. */
static void wrap_wal(struct sqlite_file *file, struct sqlite_file *database) {
    if (!database->methods || database->methods->close != own_close) return;
    struct connection *connection = connection_of(database);
    connection->wal = file;
    connection->next_wal = file->methods;
    connection->wal_methods = *file->methods;
    connection->wal_methods.close = own_wal_close;
    connection->wal_methods.read = own_wal_read;
    file->methods = &connection->wal_methods;
}

static int own_open(struct vfs *vfs, const char *path, struct sqlite_file *file, int flags, int *opened_flags) {
    int result = next_open(vfs, path, file, flags, opened_flags);
    if (result != SQLITE_OK || file->methods->version != 3) return result;
    if (flags & OPEN_MAIN_DB) wrap_database(file, path);
    else if (flags & OPEN_WAL && database_of_wal) wrap_wal(file, database_of_wal(path));
    return result;
}

void wrap_connections(struct vfs *vfs, vfs_find_call *find, struct sqlite_file *(*database_file_object)(const char *)) {
    /* This serves one copy of SQLite, and only if no other copy of the library does. Nobody wraps the VFS "unix-none", so if its
     * xOpen differs from that of `vfs`, then `vfs` is wrapped already. */
    struct vfs *unchanged = find("unix-none");
    if (next_open || !unchanged || unchanged->open != vfs->open) return;
    next_open = vfs->open;
    database_of_wal = database_file_object;
    install_write_queue(vfs);
    atomic_thread_fence(memory_order_release);
    vfs->open = own_open;
}
