/* Commits keys to the library that it is linked with, or looks for them. src/main.rs describes the commands. */
#include <err.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "store.h"

enum { VALUE_BYTES = 6000 };

static const char *value_of(const char *key) {
    static char value[VALUE_BYTES];
    uint32_t state = 1;
    for (; *key; key++) state = state * 31 ^ (unsigned char)*key;
    for (size_t i = 0; i < VALUE_BYTES; i++) {
        state = state * 1664525 + 1013904223;
        value[i] = (char)(state >> 24);
    }
    return value;
}

static void put(const char *key) {
    const char *error = store_commit(key, value_of(key), VALUE_BYTES);
    if (error)
        warnx("cannot commit %s: %s", key, error);
    else if (setenv("KEY", key, 1) != 0 || system("mark \"$KEY\"") != 0)
        errx(1, "cannot mark %s", key);
}

static void get(const char *key) {
    const char *value = NULL;
    size_t size = 0;
    const char *error = store_get(key, &value, &size);
    if (error) errx(1, "cannot read key %s: %s", key, error);
    if (!value) errx(1, "key %s is lost", key);
    if (size != VALUE_BYTES || memcmp(value, value_of(key), size) != 0) errx(1, "key %s has a wrong value", key);
}

int main(int count, char **arguments) {
    if (count < 2) errx(2, "usage: create|put|die|get KEY...");
    const char *error = store_open();
    if (error) errx(1, "cannot open the store: %s", error);
    if (strcmp(arguments[1], "create") == 0) error = store_commit("0", value_of("0"), VALUE_BYTES);
    if (error) errx(1, "cannot create the store: %s", error);
    void (*visit)(const char *) = strcmp(arguments[1], "get") == 0 ? get : put;
    for (int i = 2; i < count; i++) visit(arguments[i]);
    if (strcmp(arguments[1], "die") == 0) _exit(0);
    store_close();
}
