/* The log file of kv.c. Besides the plain format, there are three with a storage bug, each followed by its fix. */

enum {
    PLAIN,
    NO_CHECKSUM, /* notices a short log, but not a changed record */
    REFUSE,      /* does not start with a damaged log */
    DROP_TAIL,   /* takes damage for a torn write, and carries on without the rest of the log */
    REJOIN,      /* also drops the rest, but stays out of elections until it has caught up */
    REWRITE,     /* compacts the log in place, so that it is empty at one flush */
    RENAME,      /* compacts into a new file */
    STORAGES
};
static const char *STORAGE_NAMES[] = {"plain", "no-checksum", "refuse", "drop-tail", "rejoin", "rewrite", "rename"};
enum { COMPACT_EVERY = 25 };

typedef struct {
    int index;
    Entry entry;
    unsigned checksum;
} Record;

static int storage, log_file, end_file, directory;
/* How far the log reached at its last sync. Anything that is missing before that point is damage, not a torn write. */
static struct { long bytes, index; } synced;
/* After damage, the index that this node may have acknowledged. */
static int owed;

static int tracks_end(void) { return storage == NO_CHECKSUM || storage == REFUSE || storage == REJOIN; }
static int record_size(void) { return storage <= NO_CHECKSUM ? offsetof(Record, checksum) : sizeof(Record); }
static unsigned checksum(Record r) { return (r.index * 31u + r.entry.term) * 2654435761u + r.entry.value + 1; }

static void append_record(int index) {
    Record record = {index, entries[index], 0};
    record.checksum = checksum(record);
    must(write(log_file, &record, record_size()) == record_size(), "log");
}

static void compact(void) {
    close(log_file);
    log_file = open(storage == RENAME ? "log.new" : "log", O_WRONLY | O_CREAT | O_TRUNC | O_APPEND, 0644);
    must(!fsync(log_file), "compact");
    for (int index = 1; index <= last; index++) append_record(index);
    must(!fsync(log_file), "compact");
    if (storage == RENAME) must(!rename("log.new", "log") && !fsync(directory), "rename");
}

static void sync_log(void) {
    if (bug != NO_FSYNC) must(!fdatasync(log_file), "sync");
    if (last >= owed) owed = 0;
    if (tracks_end() && !owed) {
        synced.bytes = lseek(log_file, 0, SEEK_END);
        synced.index = last;
        must(pwrite(end_file, &synced, sizeof synced, 0) == sizeof synced && !fdatasync(end_file), "end");
    }
}

/* Every node compacts at the same indexes, after it has sent its messages. */
static void compact_if_due(void) {
    static int compactions;
    if (storage < REWRITE || last / COMPACT_EVERY <= compactions) return;
    compactions = last / COMPACT_EVERY;
    compact();
}

static void open_log(void) {
    directory = open(".", O_RDONLY);
    log_file = open("log", O_RDWR | O_CREAT | O_APPEND, 0644);
    end_file = open("end", O_RDWR | O_CREAT, 0644);
    must(read(end_file, &synced, sizeof synced) >= 0, "end");
    Record record;
    long bytes = 0;
    while (read(log_file, &record, record_size()) == record_size()) {
        if (record.index <= 0 || record.index > last + 1 || record.entry.term <= 0) break;
        if (storage > NO_CHECKSUM && record.checksum != checksum(record)) break;
        last = record.index;
        entries[last] = record.entry;
        bytes += record_size();
    }
    if (bytes < synced.bytes) {
        errno = EUCLEAN;
        must(storage == REJOIN, "the log is damaged");
        owed = synced.index;
    }
    must(!ftruncate(log_file, bytes) && !fsync(log_file) && !fsync(directory), "open");
}
