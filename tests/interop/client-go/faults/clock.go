package main

import (
	"fmt"
	"os"
	"time"
)

// clockDelay is the longest that libfaketime takes to notice a new offset.
const clockDelay = 2 * time.Second

// clock is the path of a file from which libfaketime reads the offset of one process's wall clock.
type clock string

// environment preloads the library, and leaves the monotonic clocks and file times alone.
func (c clock) environment(library string) []string {
	return []string{"LD_PRELOAD=" + library, "FAKETIME_TIMESTAMP_FILE=" + string(c), "FAKETIME_CACHE_DURATION=1",
		"FAKETIME_DONT_FAKE_MONOTONIC=1", "FAKETIME_FORCE_MONOTONIC_FIX=0", "NO_FAKE_STAT=1"}
}

func (c clock) set(offset time.Duration) error {
	temporary := string(c) + ".new"
	if err := os.WriteFile(temporary, fmt.Appendf(nil, "%+d\n", offset/time.Second), 0o644); err != nil {
		return err
	}
	return os.Rename(temporary, string(c))
}

// removeSharedMemory deletes what libfaketime leaves behind when its process is killed.
func removeSharedMemory(pid int) {
	os.Remove(fmt.Sprint("/dev/shm/faketime_shm_", pid))
	os.Remove(fmt.Sprint("/dev/shm/sem.faketime_sem_", pid))
}
