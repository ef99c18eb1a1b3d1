/* RocksDB, with `sync` set for each write. */
#include <rocksdb/c.h>
#include <string.h>

#include "store.h"

static rocksdb_t *db;

const char *store_open(void) {
    char *error = NULL;
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    db = rocksdb_open(options, "db", &error);
    return error;
}

const char *store_commit(const char *key, const char *value, size_t size) {
    char *error = NULL;
    rocksdb_writeoptions_t *options = rocksdb_writeoptions_create();
    rocksdb_writeoptions_set_sync(options, 1);
    rocksdb_put(db, options, key, strlen(key), value, size, &error);
    return error;
}

const char *store_get(const char *key, const char **value, size_t *size) {
    char *error = NULL;
    *value = rocksdb_get(db, rocksdb_readoptions_create(), key, strlen(key), size, &error);
    return error;
}

void store_close(void) { rocksdb_close(db); }
