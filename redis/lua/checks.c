/* The functions that ../build.rs patches into Lua. */

#include <math.h>
#include <stdint.h>
#include <string.h>

#define LUA_CORE
#include "lauxlib.h"
#include "ldebug.h"
#include "ldo.h"

/* The sum of two positions in a table of this length fits an int. */
#define LENGTH_MAX (INT_MAX / 2)
/* Lua hashes every byte of a string that is shorter than this. */
#define SAMPLED_LENGTH_MIN 32
/* Work on this many bytes of a string counts as one instruction. */
#define STEP_BYTES 256

/* Truncates a number. Negative numbers wrap around and those that are too large give 0, as in Redis on x86-64. */
unsigned long torc_to_unsigned_long(double number) {
  if (number >= -2.0 * LONG_MIN) return 0;
  return number >= 0 ? (unsigned long)number : (unsigned long)torc_to_long(number);
}

/* Truncates a number and limits it to the range of int. Lua would keep the low 32 bits, and take 2^32 + 1 for 1. */
int torc_clamp(double number) {
  if (isnan(number)) return 0;
  if (number <= INT_MIN) return INT_MIN;
  return number >= INT_MAX ? INT_MAX : (int)number;
}

/* Returns the length of a table, or raises an error. A sparse table with a few dozen keys can have any length. */
int torc_length(lua_State *L, int table) {
  size_t length = lua_objlen(L, table);
  if (length > LENGTH_MAX) luaL_error(L, "table length out of range");
  return (int)length;
}

/* Counts one step of a library function as an instruction, so that the hook can stop the script. */
void torc_count_step(lua_State *L) {
  if ((L->hookmask & LUA_MASKCOUNT) && --L->hookcount == 0) {
    resethookcount(L);
    luaD_callhook(L, LUA_HOOKCOUNT, -1);
  }
}

/* Counts work on a string. Callers cannot handle an error, so the hook runs at the next step at the earliest. */
void torc_count_bytes(lua_State *L, size_t bytes) {
  size_t steps = bytes / STEP_BYTES;
  L->hookcount = steps < (size_t)L->hookcount ? L->hookcount - (int)steps : 1;
}

/* Orders strings as in the C locale. Lua calls strcoll once for each zero byte. */
int torc_compare(lua_State *L, const char *a, size_t a_length, const char *b, size_t b_length) {
  size_t common = a_length < b_length ? a_length : b_length;
  int order = memcmp(a, b, common);
  torc_count_bytes(L, common);
  return order != 0 ? order : (a_length > b_length) - (a_length < b_length);
}

static uint64_t mix(uint64_t hash, const char *bytes) {
  uint64_t word;
  memcpy(&word, bytes, sizeof word);
  hash = (hash ^ word) * UINT64_C(0x9e3779b97f4a7c15);
  return hash ^ (hash >> 32);
}

/* Returns the initial value of a string's hash. Lua samples at most 32 bytes, so without this, long strings that differ
 * only in an ID would collide, and take quadratic time to create. */
unsigned int torc_seed(const char *text, size_t length) {
  uint64_t hash = length;
  if (length < SAMPLED_LENGTH_MIN) return (unsigned int)length;
  for (size_t at = 0; at + sizeof hash <= length; at += sizeof hash) hash = mix(hash, text + at);
  return (unsigned int)mix(hash, text + length - sizeof hash);
}
