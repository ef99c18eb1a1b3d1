/* LMDB, whose commits are durable by default. */
#include <lmdb.h>
#include <string.h>

#include "store.h"

static MDB_env *env;

static const char *message(int code) { return code ? mdb_strerror(code) : NULL; }

const char *store_open(void) {
    int code = mdb_env_create(&env);
    return message(code ? code : mdb_env_open(env, "db", MDB_NOSUBDIR, 0644));
}

const char *store_commit(const char *key, const char *value, size_t size) {
    MDB_txn *transaction;
    MDB_dbi table;
    int code = mdb_txn_begin(env, NULL, 0, &transaction);
    if (code) return message(code);
    code = mdb_dbi_open(transaction, NULL, 0, &table);
    if (!code) code = mdb_put(transaction, table, &(MDB_val){strlen(key), (void *)key}, &(MDB_val){size, (void *)value}, 0);
    if (!code) return message(mdb_txn_commit(transaction));
    mdb_txn_abort(transaction);
    return message(code);
}

const char *store_get(const char *key, const char **value, size_t *size) {
    static MDB_txn *transaction;
    MDB_dbi table;
    MDB_val found = {0};
    int code = transaction ? 0 : mdb_txn_begin(env, NULL, MDB_RDONLY, &transaction);
    if (!code) code = mdb_dbi_open(transaction, NULL, 0, &table);
    if (!code) code = mdb_get(transaction, table, &(MDB_val){strlen(key), (void *)key}, &found);
    *value = found.mv_data;
    *size = found.mv_size;
    return code == MDB_NOTFOUND ? NULL : message(code);
}

void store_close(void) { mdb_env_close(env); }
