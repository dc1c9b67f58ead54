/* The declarations that the files of the native library share. library.c says what the library is for.
 *
 * The *daemon* is the litefs-py process behind the FUSE mount. A *hold* is the time for which a connection has the write lock.
 */

#define _GNU_SOURCE
#undef _FILE_OFFSET_BITS
#undef _FORTIFY_SOURCE

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#pragma GCC visibility push(hidden)

/* The offsets of the lock bytes in the wal-index, and the number of read locks (os_unix.c, wal.c). */
enum { WRITE = 120, READ0 = 123, READERS = 5, DMS = 128 };

/* The indexes of 32-bit words in the wal-index: iChange and mxFrame of WalIndexHdr (wal.c), and two words whose bytes SQLite
 * locks but never reads or writes (WalCkptInfo). The daemon knows the last two as well (src/store/live_wal.rs). */
enum { CHANGE_WORD = 2, LAST_FRAME_WORD = 4, QUEUE_WORD = 30, GROUP_WORD = 31 };

/* The bits of the group word. The holder of the write lock sets the first, and the daemon the second. */
enum { WRITER_AWAITS_VERDICT = 1, HAS_GROUP = 2 };

enum { SQLITE_OK = 0, SQLITE_BUSY = 5 };

enum { DESCRIPTORS_MAX = 65536, PATH_BYTES = 600 };

struct sqlite_file;

/* The beginning of sqlite3_vfs, which SQLite only ever extends (sqlite3.h). */
struct vfs {
    int version, file_bytes, path_bytes;
    void *before_open[3];
    int (*open)(struct vfs *, const char *, struct sqlite_file *, int, int *);
    void *before_sleep[8];
    int (*sleep)(struct vfs *, int);
    void *before_system_calls[3];
    int (*set_system_call)(struct vfs *, const char *, void *);
    void *(*get_system_call)(struct vfs *, const char *);
};
typedef struct vfs *vfs_find_call(const char *);

/* library.c */
/* These two call the function that the library has replaced, or else the kernel. */
int next_fcntl(int fd, int command, void *argument);
ssize_t next_pwrite(int fd, const void *bytes, size_t len, off_t offset);
/* Allocates zeroed memory, or returns NULL. A child of fork finds zeros there again, because it has none of its parent's locks. */
void *process_memory(size_t len);
/* Stores the path of an open file. Returns its length, or 0 if it is unknown or too long. */
size_t path_of(int fd, char path[PATH_BYTES]);

/* read_locks.c */
/* Allocates the table of descriptors. Returns false if that fails. */
bool begin_read_locks(void);
/* Asks the daemon for a lock cache, unless that was done. Returns whether the wal-index has one, as only one on a mount can. */
bool ask_for_cache(int fd);
/* These two take and release the write lock in the lock cache. They return true if the daemon needs no request. */
bool take_write_lock(int fd);
bool keep_write_lock(int fd, bool has_committed);
/* Whether the daemon may answer a commit before a quorum has it, so that a sync of the WAL has to reach it. */
bool needs_syncs(int fd);
/* Takes or releases a lock, from the lock cache if possible. Returns what fcntl does. */
int set_lock(int fd, int command, struct flock *lock);

/* frames.c */
/* Allocates the buffer. Without this call, nothing is gathered. */
void begin_frames(void);
/* Notes that the write lock of this wal-index was taken. */
void begin_hold(int index_fd);
/* Notes that the write lock of this wal-index is released. Returns whether its transaction has committed. */
bool end_hold(int index_fd);
/* These two send the gathered frames if a read up to the offset `end`, or a sync, needs them. They return false on failure. */
bool send_before_read(int fd, off_t end);
bool send_before_sync(int fd);
/* Whether a quorum has just synced the transaction in this WAL, so that syncing the file would add nothing. */
bool is_committed_wal(int fd);
/* Does what pwrite does, but may only copy a part of a frame into the buffer. */
ssize_t write_or_gather(int fd, const unsigned char *bytes, size_t len, off_t offset);

/* write_queue.c */
/* Replaces the sleep of this VFS. */
void install_write_queue(struct vfs *vfs);
/* Returns whether this thread may ask for the real write lock. Otherwise its next sleep lasts until its turn. */
bool take_turn(_Atomic uint32_t *index);
/* Passes the turn on, after the real lock was refused. */
void give_up_turn(_Atomic uint32_t *index);
/* Passes the turn on, after the real lock was released. `was_outdated` says that SQLite could not use the lock, because its
 * snapshot was too old. */
void end_turn(_Atomic uint32_t *index, bool was_outdated);
/* Whether this thread was woken for the write lock, and is about to ask for it. */
bool is_next_writer(_Atomic uint32_t *index);
/* Notes that this thread asks for another lock, so that its next sleep is not taken for a wait for the write lock. */
void forget_refusal(void);

/* connections.c. Wraps the files that this VFS opens from now on. Without `database_file_object`, commits form no groups. */
void wrap_connections(struct vfs *vfs, vfs_find_call *find, struct sqlite_file *(*database_file_object)(const char *));

#pragma GCC visibility pop
