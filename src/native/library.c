/* The native library makes SQLite faster on a litefs-py mount. That is a FUSE file system, so each lock and each write costs a
 * round trip to its *daemon*. The library replaces SQLite's system calls, and spares it many of those requests: read_locks.c
 * those for read locks, and frames.c most of those that write the WAL. Whatever is in doubt goes to the kernel.
 *
 * This file has the entry points. A program gets the library by LD_PRELOAD, or loads it as an extension of SQLite. In the second
 * case, connections.c also lets writers queue, and lets their commits share a sync. LITEFS_PY_NATIVE=0 turns the library off,
 * and LITEFS_PY_NATIVE=reads leaves only the cache of read locks on.
 *
 * It is not linked against a particular C library, but uses that of the program, so the same file loads with glibc and with musl.
 * Its replacements of system calls take no mutex and call no malloc, because programs make those calls in signal handlers and
 * after vfork.
 *
 * For a replaced function X, `own_X` is the replacement, and `found_X` points to the original. `next_X` calls the original, or the
 * kernel if none was found.
 */

#include "library.h"

/* Before glibc 2.34, dlsym is in libdl, which a program may lack. */
#pragma weak dlsym

/* The next definitions of the replaced functions. If one is NULL, the system call is made directly. */
static int (*found_fcntl)(int, int, ...);
static ssize_t (*found_pread)(int, void *, size_t, off_t);
static ssize_t (*found_pwrite)(int, const void *, size_t, off_t);
static int (*found_fsync)(int), (*found_fdatasync)(int);
static bool is_on, is_on_for_writes;

__attribute__((constructor)) static void begin(void) {
    if (dlsym) {
        found_fcntl = dlsym(RTLD_NEXT, "fcntl");
        found_pread = dlsym(RTLD_NEXT, "pread");
        found_pwrite = dlsym(RTLD_NEXT, "pwrite");
        found_fsync = dlsym(RTLD_NEXT, "fsync");
        found_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    }
    const char *wanted = getenv("LITEFS_PY_NATIVE") ?: "";
    is_on = strcmp(wanted, "0") != 0 && begin_read_locks();
    is_on_for_writes = is_on && strcmp(wanted, "reads") != 0;
    if (is_on_for_writes) begin_frames();
}

int next_fcntl(int fd, int command, void *argument) {
    return found_fcntl ? found_fcntl(fd, command, argument) : (int)syscall(SYS_fcntl, fd, command, argument);
}

ssize_t next_pwrite(int fd, const void *bytes, size_t len, off_t offset) {
    return found_pwrite ? found_pwrite(fd, bytes, len, offset) : syscall(SYS_pwrite64, fd, bytes, len, offset);
}

/* Allocates memory that a child of fork finds zeroed, because the child has none of its parent's locks. Returns NULL on failure. */
void *process_memory(size_t len) {
    void *memory = mmap(NULL, len, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    return memory != MAP_FAILED && madvise(memory, len, MADV_WIPEONFORK) == 0 ? memory : NULL;
}

size_t path_of(int fd, char path[PATH_BYTES]) {
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t len = readlink(link, path, PATH_BYTES);
    if (len < 0 || len == PATH_BYTES) len = 0;
    path[len] = 0;
    return len;
}

/* A private command of fcntl. One copy of the library recognises another by its answer to this. */
enum { IS_LIBRARY = 0x6c667079 };

/* Serves a lock of the wal-index from the lock cache if possible. It also tells frames.c when a *hold* begins and ends, which is
 * the time for which a connection has the write lock. */
static int own_fcntl(int fd, int command, ...) {
    if (fd == -1 && command == IS_LIBRARY) return 0;
    va_list rest;
    va_start(rest, command);
    struct flock *lock = va_arg(rest, void *);
    va_end(rest);
    bool is_lock = (command == F_SETLK || command == F_SETLKW) && lock && lock->l_whence == SEEK_SET;
    if (!is_on || !is_lock || fd < 0 || fd >= DESCRIPTORS_MAX) return next_fcntl(fd, command, lock);

    int before = errno;
    /* A new attempt begins, so the writers' queue forgets why this thread's last one failed. */
    if (lock->l_type != F_UNLCK) forget_refusal();
    /* WRITE is the offset of the write lock's byte in the wal-index. */
    bool is_write_lock = lock->l_start == WRITE && lock->l_len == 1;
    /* Any operation on the write lock ends the previous hold. After a commit, the lock may stay in the cache without an unlock. */
    bool has_committed = is_write_lock && end_hold(fd);
    if (is_write_lock && lock->l_type == F_UNLCK && keep_write_lock(fd, has_committed)) return 0;
    /* A hold begins only on a wal-index that has a lock cache, and so is on a mount. */
    bool begins_hold = is_write_lock && lock->l_type == F_WRLCK && ask_for_cache(fd);
    /* Take the write lock from the cache if it is there. Everything else goes to `set_lock`. */
    if (!(begins_hold && take_write_lock(fd)) && set_lock(fd, command, lock) != 0) return -1;
    if (begins_hold) begin_hold(fd);
    errno = before;
    return 0;
}

static ssize_t own_pread(int fd, void *bytes, size_t len, off_t offset) {
    if (!send_before_read(fd, offset + len)) return -1;
    return found_pread ? found_pread(fd, bytes, len, offset) : syscall(SYS_pread64, fd, bytes, len, offset);
}

static ssize_t own_pwrite(int fd, const void *bytes, size_t len, off_t offset) {
    return write_or_gather(fd, bytes, len, offset);
}

/* SQLite calls these two directly, not through its table of system calls (full_fsync, os_unix.c). So only LD_PRELOAD
 * replaces them. `is_committed_wal` says that a quorum has synced the transaction already. */
static int own_fsync(int fd) {
    if (is_committed_wal(fd)) return 0;
    if (!send_before_sync(fd)) return -1;
    return found_fsync ? found_fsync(fd) : (int)syscall(SYS_fsync, fd);
}

static int own_fdatasync(int fd) {
    if (is_committed_wal(fd)) return 0;
    if (!send_before_sync(fd)) return -1;
    return found_fdatasync ? found_fdatasync(fd) : (int)syscall(SYS_fdatasync, fd);
}

/* Exports the replacements for LD_PRELOAD. The names are the assembler's, because musl's headers make macros of some. */
#define EXPORT(own, name) extern __typeof(own) exported_##name __asm__(#name) __attribute__((alias(#own)))
EXPORT(own_fcntl, fcntl);
EXPORT(own_fcntl, fcntl64);
EXPORT(own_fsync, fsync);
EXPORT(own_fdatasync, fdatasync);
EXPORT(own_pread, pread);
EXPORT(own_pread, pread64);
EXPORT(own_pwrite, pwrite);
EXPORT(own_pwrite, pwrite64);

/* Makes one copy of SQLite use the library, for all its connections. `find` is its sqlite3_vfs_find. Returns whether it does. */
int litefs_native_install(vfs_find_call *find) {
    struct vfs *vfs = is_on ? find("unix") : NULL;
    if (!vfs || vfs->version < 3) return false;
    /* If a copy of the library is installed already, that stays. It may have gathered frames, which this one would never send. */
    int (*present)(int, int, ...) = vfs->get_system_call(vfs, "fcntl");
    if (present(-1, IS_LIBRARY, NULL) == 0) return true;
    /* Other threads may be at work, so fcntl comes last: no frame is gathered before the library sees a write lock. */
    return vfs->set_system_call(vfs, "pread", own_pread) == 0 && vfs->set_system_call(vfs, "pread64", own_pread) == 0 &&
           vfs->set_system_call(vfs, "pwrite", own_pwrite) == 0 && vfs->set_system_call(vfs, "pwrite64", own_pwrite) == 0 &&
           vfs->set_system_call(vfs, "fcntl", own_fcntl) == 0;
}

/* Makes the connections that this copy of SQLite opens from now on queue for the write lock. The second argument is its
 * sqlite3_database_file_object, or NULL if it is older than 3.32. */
void litefs_native_wrap(vfs_find_call *find, struct sqlite_file *(*database_file_object)(const char *)) {
    struct vfs *vfs = is_on_for_writes ? find("unix") : NULL;
    if (vfs && vfs->version >= 3) wrap_connections(vfs, find, database_file_object);
}

/* Positions in sqlite3_api_routines (sqlite3ext.h), and the result that keeps an extension loaded. */
enum { LIBVERSION_NUMBER = 67, VFS_FIND = 141, DATABASE_FILE_OBJECT = 251, SQLITE_OK_LOAD_PERMANENTLY = 256 };

/* SQLite calls this when it loads the library as an extension. */
int sqlite3_extension_init(void *connection, char **error, void *const *routines) {
    (void)connection, (void)error;
    int (*version_number)(void) = routines[LIBVERSION_NUMBER];
    litefs_native_install(routines[VFS_FIND]);
    litefs_native_wrap(routines[VFS_FIND], version_number() >= 3032000 ? routines[DATABASE_FILE_OBJECT] : NULL);
    return SQLITE_OK_LOAD_PERMANENTLY;
}
