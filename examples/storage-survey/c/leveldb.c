/* LevelDB, with `sync` set for each write. */
#include <leveldb/c.h>
#include <string.h>

#include "store.h"

static leveldb_t *db;

const char *store_open(void) {
    char *error = NULL;
    leveldb_options_t *options = leveldb_options_create();
    leveldb_options_set_create_if_missing(options, 1);
    db = leveldb_open(options, "db", &error);
    return error;
}

const char *store_commit(const char *key, const char *value, size_t size) {
    char *error = NULL;
    leveldb_writeoptions_t *options = leveldb_writeoptions_create();
    leveldb_writeoptions_set_sync(options, 1);
    leveldb_put(db, options, key, strlen(key), value, size, &error);
    return error;
}

const char *store_get(const char *key, const char **value, size_t *size) {
    char *error = NULL;
    *value = leveldb_get(db, leveldb_readoptions_create(), key, strlen(key), size, &error);
    return error;
}

void store_close(void) { leveldb_close(db); }
