// Command faults runs a stock client against three nodes and three PD members, and injects one fault at a time.
// It checks that answers are right and that writes resume within 3 s.
//
//	faults -binary PATH [options]
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/process"
	"basalt/tests/interop/client-go/internal/verdict"
)

var (
	binaryPath = flag.String("binary", "", "the basalt binary")
	minutes    = flag.Float64("minutes", 20, "duration; it is exceeded if that is needed to inject each fault once")
	seed       = flag.Uint64("seed", 1, "seed of the workloads, and of the order and targets of the faults")
	only       = flag.String("only", "node-,pd-", "inject the kinds whose names contain one of these comma-separated words")
	skip       = flag.String("skip", "", "leave out the kinds whose names contain one of these comma-separated words")
	onlyRole   = flag.String("role", "both", "inject faults into a leader, a follower or both")
	hold       = flag.Duration("hold", 8*time.Second, "duration of each fault; disks hang twice as long")
	deadline   = flag.Duration("deadline", 500*time.Millisecond, "deadline of each call of the latency-critical client")
	cores      = flag.Int("cores", 1, "cores of each node")
	clockstep  = flag.String("clockstep", "", "the library built from clockstep.c, which steps PD's wall clock")
	keep       = flag.Bool("keep", false, "keep the logs and histories of a run that passes")
)

func usage() {
	fmt.Fprintln(os.Stderr, "usage: faults -binary PATH [options]")
	flag.PrintDefaults()
	fmt.Fprintln(os.Stderr, "fault kinds:")
	for _, k := range kinds {
		fmt.Fprintf(os.Stderr, "  %-17s %s\n", k.name, k.description)
	}
}

// plan checks the options, and refuses kinds that cannot be injected here.
func plan() (selected []kind, roles []string, err error) {
	roles = map[string][]string{"leader": {"leader"}, "follower": {"follower"}, "both": {"leader", "follower"}}[*onlyRole]
	selected, onlyErr := matching(*only)
	skipped, skipErr := matching(*skip)
	selected = slices.DeleteFunc(selected, func(k kind) bool {
		return slices.ContainsFunc(skipped, func(other kind) bool { return other.name == k.name })
	})
	_, clockstepErr := os.Stat(*clockstep)
	switch {
	case onlyErr != nil || skipErr != nil:
		err = errors.Join(onlyErr, skipErr)
	case flag.NArg() > 0:
		err = fmt.Errorf("unexpected argument %q; -h lists the options", flag.Arg(0))
	case *binaryPath == "" || *minutes < 0 || *deadline <= 0 || *cores < 1:
		err = errors.New("-binary is required, -deadline and -cores must be positive, and -minutes must not be negative")
	case *hold <= outageLimit:
		err = fmt.Errorf("-hold must exceed %v, or no outage could be too long", outageLimit)
	case roles == nil:
		err = errors.New("-role must be leader, follower or both")
	case len(selected) == 0:
		err = errors.New("-only and -skip leave no fault kind")
	case slices.ContainsFunc(selected, kind.needsDisk) && os.Geteuid() != 0:
		err = errors.New("hung disks need root to mount and freeze loop devices: run as root, or pass -skip disk")
	case slices.ContainsFunc(selected, kind.needsClock) && clockstepErr != nil:
		err = errors.New("clock steps need the library that scripts/faults.sh builds: pass -clockstep PATH, or -skip clock")
	}
	return selected, roles, err
}

func refuse(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "faults:", err)
		os.Exit(2)
	}
}

func main() {
	// A server is killed when the thread that started it ends.
	runtime.LockOSThread()
	flag.Usage = usage
	flag.Parse()
	selected, roles, err := plan()
	refuse(err)
	dir, err := os.MkdirTemp("", "basalt-faults-")
	refuse(err)
	c := newCluster(dir, slices.ContainsFunc(selected, kind.needsDisk))
	if slices.ContainsFunc(selected, kind.needsClock) {
		c.clockstep, err = filepath.Abs(*clockstep)
		refuse(err)
	}
	fmt.Printf("seed %d, directory %s\n", *seed, dir)

	ctx, restoreSignals := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	h := &harness{cluster: c, random: rand.New(rand.NewPCG(*seed, 0)), registers: &registers{latest: map[string]string{}}}
	err = errors.Join(h.run(ctx, selected, roles), c.stop())
	restoreSignals()

	var v verdict.List
	err = errors.Join(err, h.judgeRegisters(&v))
	h.judgeBank(&v)
	h.judgeRounds(&v)
	v.Add(process.UnexpectedExits.Load() == 0, "no process exits by itself", "%d", process.UnexpectedExits.Load())
	v.Add(err == nil, "the run finishes", "error: %v", err)
	h.printOutages(selected, roles)
	v.Print()
	if left := len(kinds) - len(selected); left > 0 {
		fmt.Printf("SKIPPED: %d of %d fault kinds, because of -only or -skip\n", left, len(kinds))
	}
	if v.Met() && !*keep {
		os.RemoveAll(dir)
		return
	}
	fmt.Println("logs and histories are kept in", dir)
	if !v.Met() {
		os.Exit(1)
	}
}
