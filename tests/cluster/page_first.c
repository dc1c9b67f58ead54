/* Preloaded in front of the native library, it gives any SQLite the order of writes of the versions after 3.55: a frame's header
 * comes first if the frame extends the WAL, and its page otherwise (walWriteOneFrame, wal.c). */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { WAL_HEADER_BYTES = 32, HEADER_BYTES = 24, FRAME_BYTES = HEADER_BYTES + 4096 };

static char header[HEADER_BYTES];
/* The offsets of the header that waits for its page, of the last read, and of the last write. */
static off64_t header_at = -1, read_at = -1, written_at = -1;

ssize_t pread64(int fd, void *bytes, size_t len, off64_t offset) {
    ssize_t (*next)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    read_at = offset;
    return next(fd, bytes, len, offset);
}

ssize_t pwrite64(int fd, const void *bytes, size_t len, off64_t offset) {
    ssize_t (*next)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    struct stat file;
    /* No page follows a header that is rewritten (walRewriteChecksums), or whose page has just come. */
    int awaits_page = len == HEADER_BYTES && offset % FRAME_BYTES == WAL_HEADER_BYTES && read_at != offset &&
                      written_at != offset + HEADER_BYTES;
    read_at = -1;
    written_at = offset;
    if (awaits_page && fstat(fd, &file) == 0 && offset + FRAME_BYTES <= file.st_size) {
        memcpy(header, bytes, HEADER_BYTES);
        header_at = offset;
        return len;
    }
    ssize_t done = next(fd, bytes, len, offset);
    if (header_at >= 0 && next(fd, header, HEADER_BYTES, header_at) < 0) done = -1;
    header_at = -1;
    return done;
}
