/* What the files of the native library know of each other. */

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

/* Bytes of the wal-index (os_unix.c, wal.c). */
enum { WRITE = 120, READ0 = 123, READERS = 5, DMS = 128 };

/* Words of the wal-index: iChange and mxFrame of WalIndexHdr (wal.c), and the bytes that SQLite locks but never reads or writes
 * (WalCkptInfo). The daemon knows the last two as well (src/store/live_wal.rs). */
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
int next_fcntl(int fd, int command, void *argument);
ssize_t next_pwrite(int fd, const void *bytes, size_t len, off_t offset);
/* Rule 40: a child of fork finds zeros there, because it has none of its parent's locks. */
void *process_memory(size_t len);
/* Returns its length, or 0. */
size_t path_of(int fd, char path[PATH_BYTES]);

/* read_locks.c */
bool begin_read_locks(void);
/* Returns whether the wal-index has a lock cache, which only one on a mount can have. */
bool ask_for_cache(int fd);
/* These two return whether the daemon needs no request. */
bool take_write_lock(int fd);
bool keep_write_lock(int fd, bool has_committed);
/* Whether the daemon may answer a commit before a quorum has it. */
bool needs_syncs(int fd);
int set_lock(int fd, int command, struct flock *lock);

/* frames.c */
void begin_frames(void);
void begin_hold(int index_fd);
/* Returns whether its transaction has committed. */
bool end_hold(int index_fd);
bool send_before_read(int fd, off_t end);
bool send_before_sync(int fd);
/* Whether a quorum has just synced the transaction in this WAL, so that syncing the file would add nothing. */
bool is_committed_wal(int fd);
ssize_t write_or_gather(int fd, const unsigned char *bytes, size_t len, off_t offset);

/* write_queue.c */
void install_write_queue(struct vfs *vfs);
/* Returns whether this thread may ask for the real write lock. Otherwise its next sleep lasts until its turn. */
bool take_turn(_Atomic uint32_t *index);
/* The real lock was refused. */
void give_up_turn(_Atomic uint32_t *index);
/* The real lock is released. `was_outdated` says that SQLite could not use it, because its snapshot was too old. */
void end_turn(_Atomic uint32_t *index, bool was_outdated);
/* Whether this thread was woken for the write lock, and is about to ask for it. */
bool is_next_writer(_Atomic uint32_t *index);
/* This thread asks for another lock, so its next sleep is not about the write lock. */
void forget_refusal(void);

/* connections.c. Without `database_file_object`, commits form no groups. */
void wrap_connections(struct vfs *vfs, vfs_find_call *find, struct sqlite_file *(*database_file_object)(const char *));

#pragma GCC visibility pop
