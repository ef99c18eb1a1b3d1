// Seeded workloads of the system calls that change files. Each works in a directory of its own, named after its seed.
//
//   calls setup FIRST COUNT     creates the directories
//   calls run FIRST COUNT       makes the calls
//   calls sync FIRST COUNT      after each call that succeeds, also syncs the file system, and prints a digest and the call
//   calls digest                prints a digest of everything that a program can see below the working directory
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <linux/fs.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/xattr.h>
#include <unistd.h>

enum { BLOCK = 4096, CALLS_PER_WORKLOAD = 3, KINDS = 31, OLD_TIMES = 100000 };

static const char *mode;
static int root;
static uint64_t random_state, hash;
static char data[3 * BLOCK];

static unsigned below(unsigned limit) {
    random_state = random_state * 6364136223846793005u + 1442695040888963407u;
    return (random_state >> 33) % limit;
}

static void add(const void *bytes, size_t count) {
    for (size_t at = 0; at < count; at++) hash = (hash ^ ((const unsigned char *)bytes)[at]) * 1099511628211u;
}

static void add_number(uint64_t number) { add(&number, sizeof number); }

static void add_tree(int parent, const char *name) {
    struct stat status;
    char buffer[BLOCK];
    ssize_t count;
    if (fstatat(parent, name, &status, AT_SYMLINK_NOFOLLOW) != 0) exit(3);
    add(name, strlen(name) + 1);
    add_number(status.st_mode);
    add_number(status.st_uid);
    // Only a time that a workload has set is the same in each run.
    add_number(status.st_mtime < OLD_TIMES ? status.st_mtime : 0);
    if (S_ISDIR(status.st_mode)) {
        int directory = openat(parent, name, O_RDONLY);
        struct dirent **entries;
        int entry_count = scandirat(directory, ".", &entries, NULL, alphasort);
        for (int at = 0; at < entry_count; at++) {
            const char *entry = entries[at]->d_name;
            if (entry[0] != '.' && strcmp(entry, "lost+found") != 0) add_tree(directory, entry);
        }
        add("/", 1);
        close(directory);
    } else if (S_ISREG(status.st_mode)) {
        int file = openat(parent, name, O_RDONLY | O_NOATIME), flags = 0;
        while ((count = read(file, buffer, sizeof buffer)) > 0) add(buffer, count);
        if ((count = fgetxattr(file, "user.version", buffer, sizeof buffer)) > 0) add(buffer, count);
        ioctl(file, FS_IOC_GETFLAGS, &flags);
        add_number(flags & FS_NODUMP_FL);
        add_number(status.st_nlink);
        close(file);
    }
}

static void print_digest(const char *label) {
    hash = 14695981039346656037u;
    add_tree(root, ".");
    printf("%016llx%s\n", (unsigned long long)hash, label);
}

// Some calls fail, because an earlier one has removed their file, or because the file system lacks them.
static long made(const char *call, long result) {
    if (result < 0 || strcmp(mode, "sync") != 0) return result;
    if (syncfs(root) != 0) exit(4);
    print_digest(call);
    return result;
}
#define MAKE(call) made(" " #call, call)

static void link_unnamed_file(void) {
    char path[32];
    int file = open(".", O_TMPFILE | O_WRONLY, 0644);
    MAKE(write(file, data, 100));
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    MAKE(linkat(AT_FDCWD, path, AT_FDCWD, "c", AT_SYMLINK_FOLLOW));
    close(file);
}

static void splice_into(int file) {
    int ends[2];
    if (pipe(ends) != 0 || write(ends[1], data, 100) != 100) exit(5);
    MAKE(splice(ends[0], NULL, file, NULL, 100, 0));
    close(ends[0]);
    close(ends[1]);
}

static void make_call(unsigned kind) {
    int is_a = below(2), flags = 0;
    const char *name = is_a ? "a" : "b", *other_name = is_a ? "b" : "a";
    int file = open(name, O_RDWR), other = open(other_name, O_RDONLY);
    off_t end = lseek(file, 0, SEEK_END), length = 1 + below(2 * BLOCK);
    struct iovec pieces[] = {{data, 10}, {data, length}};
    struct timespec time = {1 + below(OLD_TIMES - 1), 0};
    memset(data, 'a' + below(26), sizeof data);
    switch (kind) {
    case 0: close(MAKE(open("c", O_CREAT | O_WRONLY, 0644))); break;
    case 1: close(MAKE(open(name, O_TRUNC | O_WRONLY))); break;
    case 2: MAKE(write(file, data, length)); break;
    case 3: MAKE(pwrite(file, data, length, 7)); break;
    case 4: MAKE(pwrite(file, data, 10, end + length)); break;
    case 5: MAKE(writev(file, pieces, 2)); break;
    case 6: MAKE(ftruncate(file, end + length)); break;
    case 7: MAKE(truncate(name, length / 4)); break;
    case 8: MAKE(fallocate(file, 0, 0, end + length)); break;
    case 9: MAKE(fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 5, length)); break;
    case 10: MAKE(fallocate(file, FALLOC_FL_ZERO_RANGE, 5, length)); break;
    case 11: MAKE(fallocate(file, FALLOC_FL_COLLAPSE_RANGE, 0, BLOCK)); break;
    case 12: MAKE(fallocate(file, FALLOC_FL_INSERT_RANGE, 0, BLOCK)); break;
    case 13: MAKE(rename(name, "d/moved")); break;
    case 14: MAKE(rename(name, other_name)); break;
    case 15: MAKE(renameat2(AT_FDCWD, "a", AT_FDCWD, "b", RENAME_EXCHANGE)); break;
    case 16: MAKE(link(name, "c")); break;
    case 17: MAKE(symlink(name, "c")); break;
    case 18: MAKE(unlink(name)); break;
    case 19: MAKE(mkdir("c", 0755)); break;
    case 20: MAKE(rmdir("d")); break;
    case 21: MAKE(mkfifo("c", 0644)); break;
    case 22: MAKE(fchmod(file, 0600 + below(64))); break;
    case 23: MAKE(fchown(file, 1 + below(1000), -1)); break;
    case 24: MAKE(futimens(file, (struct timespec[]){time, time})); break;
    case 25:
        MAKE(fsetxattr(file, "user.version", data, 8, 0));
        MAKE(removexattr(other_name, "user.version"));
        break;
    case 26:
        MAKE(copy_file_range(other, NULL, file, NULL, length, 0));
        MAKE(sendfile(file, other, &(off_t){0}, 100));
        break;
    case 27: splice_into(file); break;
    case 28: MAKE(ioctl(file, FICLONE, other)); break;
    case 29: link_unnamed_file(); break;
    case 30:
        ioctl(file, FS_IOC_GETFLAGS, &flags);
        flags ^= FS_NODUMP_FL;
        MAKE(ioctl(file, FS_IOC_SETFLAGS, &flags));
        break;
    }
    close(file);
    close(other);
}

static void create_file(const char *name, size_t bytes) {
    int file = open(name, O_CREAT | O_WRONLY, 0644);
    for (size_t at = 0; at < bytes; at++) data[at] = name[0] + at % 251;
    if (write(file, data, bytes) < 0 || fsetxattr(file, "user.version", name, 1, 0) != 0) exit(6);
    close(file);
}

int main(int argc, char **argv) {
    mode = argv[1];
    root = open(".", O_RDONLY);
    if (argc == 2) {
        print_digest("");
        return 0;
    }
    for (int seed = atoi(argv[2]); seed < atoi(argv[2]) + atoi(argv[3]); seed++) {
        char directory[16];
        snprintf(directory, sizeof directory, "%d", seed);
        int is_setup = strcmp(mode, "setup") == 0;
        if (fchdir(root) != 0 || (is_setup && mkdir(directory, 0755) != 0) || chdir(directory) != 0) return 2;
        if (is_setup) {
            create_file("a", 3 * BLOCK);
            create_file("b", 2 * BLOCK);
            mkdir("d", 0755);
            continue;
        }
        random_state = seed;
        // The first call meets the files of the setup, so each kind succeeds in some workload.
        for (int call = 0; call < CALLS_PER_WORKLOAD; call++) make_call(call == 0 ? seed % KINDS : below(KINDS));
    }
    return 0;
}
