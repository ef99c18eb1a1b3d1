/* SQLite in WAL mode, where `synchronous = FULL` makes each commit durable. */
#include <sqlite3.h>

#include "store.h"

static sqlite3 *db;
static sqlite3_stmt *insert, *lookup;

const char *store_open(void) {
    const char *schema = "pragma journal_mode = wal; pragma synchronous = full;"
                         "create table if not exists t(key text primary key, value blob)";
    int code = sqlite3_open("db", &db);
    if (!code) code = sqlite3_exec(db, schema, NULL, NULL, NULL);
    if (!code) code = sqlite3_prepare_v2(db, "insert into t values(?, ?)", -1, &insert, NULL);
    if (!code) code = sqlite3_prepare_v2(db, "select value from t where key = ?", -1, &lookup, NULL);
    return code ? sqlite3_errmsg(db) : NULL;
}

const char *store_commit(const char *key, const char *value, size_t size) {
    sqlite3_reset(insert);
    sqlite3_bind_text(insert, 1, key, -1, SQLITE_STATIC);
    sqlite3_bind_blob64(insert, 2, value, size, SQLITE_STATIC);
    return sqlite3_step(insert) == SQLITE_DONE ? NULL : sqlite3_errmsg(db);
}

const char *store_get(const char *key, const char **value, size_t *size) {
    sqlite3_reset(lookup);
    sqlite3_bind_text(lookup, 1, key, -1, SQLITE_STATIC);
    int code = sqlite3_step(lookup);
    if (code != SQLITE_ROW) return code == SQLITE_DONE ? NULL : sqlite3_errmsg(db);
    *value = sqlite3_column_blob(lookup, 0);
    *size = (size_t)sqlite3_column_bytes(lookup, 0);
    return NULL;
}

void store_close(void) {
    sqlite3_finalize(insert);
    sqlite3_finalize(lookup);
    sqlite3_close(db);
}
