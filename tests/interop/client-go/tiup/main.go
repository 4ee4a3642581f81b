// Tiup takes three PD members and three nodes through rolling restarts with the requests of `tiup cluster reload`,
// while client-go writes. It fails if a request or a write fails, a write is lost, or a region waits too long for one.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"runtime"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/process"
	"basalt/tests/interop/client-go/internal/wait"
)

func main() {
	binary := flag.String("binary", "target/release/basalt", "the server binary")
	rounds := flag.Int("rounds", 2, "the number of rolling restarts")
	gapMax := flag.Duration("gap", time.Second, "the longest allowed time between two writes to a region")
	flag.Parse()
	// The servers end with this thread.
	runtime.LockOSThread()
	dir, err := os.MkdirTemp("", "basalt-tiup-")
	check.Must(err, "a directory")
	fmt.Println("after a failure, the logs stay in", dir)

	c := startCluster(*binary, dir)
	load := startLoad(c, dir)
	var longest time.Duration
	report := func(step string) {
		gap := load.takeLongestGap()
		longest = max(longest, gap)
		fmt.Printf("%-8s longest gap %v\n", step, gap.Round(time.Millisecond))
	}
	for range *rounds {
		c.display()
		c.reload(report)
	}
	c.display()
	until("the regions are healthy", time.Second, c.CheckRegions)
	report("end")
	fmt.Printf("%d writes, none failed or lost\n", load.finish())
	if longest > *gapMax {
		check.Fail("a region had no write for %v; the limit is %v", longest, *gapMax)
	}
	if process.UnexpectedExits.Load() > 0 {
		check.Fail("a server exited by itself")
	}
	c.Kill()
	check.Must(os.RemoveAll(dir), "removing the directory")
	fmt.Println("ok")
}

// until repeats an attempt at an interval, and ends the program if none succeeds in two minutes.
func until(what string, interval time.Duration, attempt func() error) {
	if err := wait.Until(context.Background(), what, 2*time.Minute, interval, attempt); err != nil {
		check.Fail("%v", err)
	}
}
