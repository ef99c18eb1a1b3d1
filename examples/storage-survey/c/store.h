/* What main.c needs from a library. A function that can fail returns the library's message, or NULL. */
#include <stddef.h>

const char *store_open(void);
const char *store_commit(const char *key, const char *value, size_t size);
/* Leaves *value as NULL if the key is missing. The value only has to stay valid until the next call. */
const char *store_get(const char *key, const char **value, size_t *size);
void store_close(void);
