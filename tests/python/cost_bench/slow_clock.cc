// A preloaded `clock_gettime` that can slow the clocks.
//
// Callgrind slows a node so much that its timers would expire: it would lose its leaders, and take the paths for requests
// that have run out of time.

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdint>
#include <cstdlib>
#include <ctime>

namespace {

constexpr int64_t kSlowdown = 500;
constexpr int64_t kSecond = 1000000000;
constexpr clockid_t kClocks = CLOCK_BOOTTIME + 1;

// For each clock, the time in nanoseconds from which it runs slowly, or 0. The benchmark writes them into a shared file.
const volatile int64_t* slow_since = nullptr;

__attribute__((constructor)) void MapFile() {
  const char* path = std::getenv("SLOW_CLOCK_FILE");
  const int file = path == nullptr ? -1 : open(path, O_RDONLY | O_CLOEXEC);
  void* mapped = mmap(nullptr, kClocks * sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) {
    std::abort();
  }
  slow_since = static_cast<const volatile int64_t*>(mapped);
  close(file);
}

}  // namespace

extern "C" int clock_gettime(clockid_t clock, timespec* time) noexcept {
  const int status = static_cast<int>(syscall(SYS_clock_gettime, clock, time));
  const int64_t since = status == 0 && slow_since != nullptr && clock >= 0 && clock < kClocks ? slow_since[clock] : 0;
  if (since != 0 && time->tv_sec * kSecond + time->tv_nsec > since) {
    const int64_t slow = since + (time->tv_sec * kSecond + time->tv_nsec - since) / kSlowdown;
    *time = {.tv_sec = slow / kSecond, .tv_nsec = slow % kSecond};
  }
  return status;
}
