// A preloaded library that adds an offset to one process's wall clock, and leaves its other clocks alone.
// CLOCK_OFFSET_FILE names a file with the offset in seconds, which is read on each call.
//
// libfaketime cannot do this for Basalt: it allocates inside clock_gettime, which Basalt's allocator calls.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long offset_seconds(void) {
  const char *path = getenv("CLOCK_OFFSET_FILE");
  int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
  char text[32] = {0};
  if (file < 0 || read(file, text, sizeof text - 1) <= 0) {
    abort();
  }
  close(file);
  return strtol(text, NULL, 10);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = (int)syscall(SYS_clock_gettime, clock, time);
  if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
    time->tv_sec += offset_seconds();
  }
  return result;
}
