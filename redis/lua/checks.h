/* The functions that ../build.rs patches into Lua. lua.h includes this file. */

#include <limits.h>

/* Truncates a number. NaN and numbers out of range give LONG_MIN, as in Redis on x86-64. */
static inline long torc_to_long(double number) {
  return __builtin_fabs(number) < -(double)LONG_MIN ? (long)number : LONG_MIN;
}

unsigned long torc_to_unsigned_long(double number);
int torc_clamp(double number);
int torc_length(lua_State *L, int table);
void torc_count_step(lua_State *L);
void torc_count_bytes(lua_State *L, size_t bytes);
int torc_compare(lua_State *L, const char *a, size_t a_length, const char *b, size_t b_length);
unsigned int torc_seed(const char *text, size_t length);
