/* A preload library that tracks which contents of one file are certain to be on the disk.
 *
 * The real file plays the page cache, and a copy plays the disk. A successful sync updates the copy.
 *
 *   SURVEY_FILE     the real file
 *   SURVEY_DISK     the copy
 *   SURVEY_FAILED   one byte per page, set while the page is clean although its write failed. It is a file because
 *                   the page cache outlives the process.
 *   SURVEY_SYNC     which of this process's syncs of the real file gets the fault, counting from 1; 0 for none
 *   SURVEY_FAULT    kill              kills the process before the sync writes anything
 *                   fail              returns EIO and marks the unwritten pages as clean, as Linux does
 *                   fail-keep-dirty   returns EIO, but leaves the pages for the next sync to write
 *
 * It wraps only the calls that the surveyed programs use on 64-bit glibc, and expects one writing thread at a time.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

enum { PAGE_BYTES = 4096, MAX_PAGES = 65536, EXIT_SIMULATION_ERROR = 99 };

static int cache_fd;
static int disk_fd;
static bool *write_failed;

static void require(bool condition, const char *what) {
    if (!condition) err(EXIT_SIMULATION_ERROR, "disk.c: %s", what);
}

static const char *setting(const char *name) {
    const char *value = getenv(name);
    require(value != NULL, name);
    return value;
}

static int open_setting(const char *name) {
    int fd = open(setting(name), O_RDWR | O_CLOEXEC);
    require(fd >= 0, name);
    return fd;
}

/* The files stay open, because closing one would release the program's POSIX locks on it. */
__attribute__((constructor)) static void open_files(void) {
    cache_fd = open_setting("SURVEY_FILE");
    disk_fd = open_setting("SURVEY_DISK");
    int failed_fd = open_setting("SURVEY_FAILED");
    require(REAL(ftruncate)(failed_fd, MAX_PAGES) == 0, "ftruncate");
    write_failed = mmap(NULL, MAX_PAGES, PROT_READ | PROT_WRITE, MAP_SHARED, failed_fd, 0);
    require(write_failed != MAP_FAILED, "mmap");
}

static bool is_tracked(int fd) {
    struct stat file;
    struct stat tracked;
    if (!write_failed || fstat(fd, &file) != 0) return false;
    require(fstat(cache_fd, &tracked) == 0, "fstat");
    return file.st_dev == tracked.st_dev && file.st_ino == tracked.st_ino;
}

static off_t file_length(void) {
    off_t length = lseek(cache_fd, 0, SEEK_END);
    require(length >= 0 && length <= MAX_PAGES * PAGE_BYTES, "the file is too long");
    return length;
}

static ssize_t read_page(int fd, off_t page, char *buffer) {
    ssize_t size = pread(fd, buffer, PAGE_BYTES, page * PAGE_BYTES);
    require(size >= 0, "pread");
    return size;
}

static void copy_page(int from_fd, int to_fd, off_t page) {
    char buffer[PAGE_BYTES];
    ssize_t size = read_page(from_fd, page, buffer);
    require(REAL(pwrite)(to_fd, buffer, size, page * PAGE_BYTES) == size, "pwrite");
}

static bool is_dirty(off_t page) {
    char cached[PAGE_BYTES] = {0};
    char stored[PAGE_BYTES] = {0};
    read_page(cache_fd, page, cached);
    read_page(disk_fd, page, stored);
    return !write_failed[page] && memcmp(cached, stored, PAGE_BYTES) != 0;
}

/* Only writes of data fail. The file's new length reaches the disk either way. */
static void write_back(bool writes_fail) {
    off_t length = file_length();
    require(REAL(ftruncate)(disk_fd, length) == 0, "ftruncate");
    for (off_t page = 0; page * PAGE_BYTES < length; page++) {
        if (!is_dirty(page)) continue;
        if (writes_fail)
            write_failed[page] = true;
        else
            copy_page(cache_fd, disk_fd, page);
    }
}

static int sync_tracked_file(void) {
    static int sync_count;
    sync_count++;
    if (sync_count != atoi(setting("SURVEY_SYNC"))) {
        write_back(false);
        return 0;
    }
    const char *fault = setting("SURVEY_FAULT");
    /* The driver looks for this line, so that a fault that never happened cannot pass as a control. */
    fprintf(stderr, "injected fault: %s\n", fault);
    if (strcmp(fault, "kill") == 0) raise(SIGKILL);
    if (strcmp(fault, "fail") == 0) write_back(true);
    errno = EIO;
    return -1;
}

int fsync(int fd) { return is_tracked(fd) ? sync_tracked_file() : REAL(fsync)(fd); }

int fdatasync(int fd) { return is_tracked(fd) ? sync_tracked_file() : REAL(fdatasync)(fd); }

/* Changing any part of a page makes all of it dirty again, which gives a failed write another chance. */
static void mark_dirty(off_t start, off_t end) {
    for (off_t page = start / PAGE_BYTES; page * PAGE_BYTES < end && page < MAX_PAGES; page++)
        write_failed[page] = false;
}

static ssize_t after_write_at(int fd, ssize_t written, off_t offset) {
    if (written <= 0 || !is_tracked(fd)) return written;
    mark_dirty(offset, offset + written);
    /* LMDB writes its meta page this way. Syncing the whole file is more than Linux must do, but is allowed. */
    bool is_synchronous = fcntl(fd, F_GETFL) & O_DSYNC;
    if (is_synchronous && sync_tracked_file() != 0) return -1;
    return written;
}

static ssize_t after_write(int fd, ssize_t written) {
    if (written <= 0 || !is_tracked(fd)) return written;
    /* With O_APPEND, the position is only known after the write. */
    off_t end = lseek(fd, 0, SEEK_CUR);
    return after_write_at(fd, written, end - written);
}

ssize_t write(int fd, const void *data, size_t size) { return after_write(fd, REAL(write)(fd, data, size)); }

ssize_t writev(int fd, const struct iovec *parts, int count) { return after_write(fd, REAL(writev)(fd, parts, count)); }

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    return after_write_at(fd, REAL(pwrite)(fd, data, size, offset), offset);
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    return after_write_at(fd, REAL(pwritev)(fd, parts, count, offset), offset);
}

int ftruncate(int fd, off_t length) {
    int result = REAL(ftruncate)(fd, length);
    /* The kernel zeroes the rest of the last page, and forgets the pages after it. */
    if (result == 0 && is_tracked(fd)) mark_dirty(length, MAX_PAGES * PAGE_BYTES);
    return result;
}

/* POSIX_FADV_DONTNEED evicts the clean pages that lie wholly in the range, so later reads see the disk's contents. */
int posix_fadvise(int fd, off_t offset, off_t size, int advice) {
    if (advice != POSIX_FADV_DONTNEED || !is_tracked(fd)) return REAL(posix_fadvise)(fd, offset, size, advice);
    off_t end = file_length();
    if (size != 0 && offset + size < end) end = offset + size;
    off_t first_page = (offset + PAGE_BYTES - 1) / PAGE_BYTES;
    for (off_t page = first_page; page < end / PAGE_BYTES; page++)
        if (write_failed[page]) copy_page(disk_fd, cache_fd, page);
    return 0;
}

__typeof__(pwrite64) pwrite64 __attribute__((alias("pwrite")));
__typeof__(pwritev64) pwritev64 __attribute__((alias("pwritev")));
__typeof__(ftruncate64) ftruncate64 __attribute__((alias("ftruncate")));
__typeof__(posix_fadvise64) posix_fadvise64 __attribute__((alias("posix_fadvise")));
