package main

import (
	"fmt"
	"os"
	"time"
)

// clock is the path of the file from which the clockstep library reads the offset of one process's wall clock.
type clock string

func (c clock) environment(library string) []string {
	return []string{"LD_PRELOAD=" + library, "CLOCK_OFFSET_FILE=" + string(c)}
}

func (c clock) set(offset time.Duration) error {
	temporary := string(c) + ".new"
	if err := os.WriteFile(temporary, fmt.Appendf(nil, "%+d\n", offset/time.Second), 0o644); err != nil {
		return err
	}
	return os.Rename(temporary, string(c))
}
