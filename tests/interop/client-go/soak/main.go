// Command soak runs a stock client against its own cluster and checks every answer against a model.
//
//	soak soak|bitflips -binary PATH [options]
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/process"
	"basalt/tests/interop/client-go/internal/verdict"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	mib         = 1 << 20
	workerCount = 8
)

var (
	binaryPath = flag.String("binary", "", "the basalt binary")
	minutes    = flag.Float64("minutes", 0, "duration of the load (default 30; bitflips: 2)")
	liveMiB    = flag.Int("live-mib", 0, "live data (default 160; bitflips: 48)")
	seed       = flag.Uint64("seed", 1, "seed of the workload and the faults")
	rate       = flag.Int("rate", 200, "workload steps per second, of all workers")
	v1         = flag.Bool("v1", false, "use API V1 with TTL, and raw data only")
	flips      = flag.Int("flips", 200, "number of bit flips")
	settle     = flag.Duration("settle", 5*time.Minute, "limit of the wait for space reclamation or repair")
	settings   = map[string]string{
		"storage.api-version":                        "2",
		"storage.enable-ttl":                         "true",
		"storage.block-cache.capacity":               `"16MiB"`,
		"storage.reserve-space":                      `"64MiB"`,
		"memory-usage-limit":                         `"512MiB"`,
		"coprocessor.region-split-size":              `"16MiB"`,
		"coprocessor.region-max-size":                `"24MiB"`,
		"raftstore.pd-heartbeat-tick-interval":       `"2s"`,
		"raftstore.pd-store-heartbeat-tick-interval": `"2s"`,
		"basalt.gc-life-time":                        `"1m"`,
		"basalt.gc-poll-interval":                    `"2s"`,
	}
)

func main() {
	// A server is killed when the thread that started it ends.
	runtime.LockOSThread()
	if len(os.Args) < 2 || os.Args[1] != "soak" && os.Args[1] != "bitflips" {
		fmt.Fprintln(os.Stderr, "usage: soak soak|bitflips -binary PATH [options]; -h lists the options")
		os.Exit(2)
	}
	bitflips := os.Args[1] == "bitflips"
	*minutes, *liveMiB = 30, 160
	if bitflips {
		*minutes, *liveMiB = 2, 48
		settings["basalt.scrub-interval"], settings["basalt.scrub-max-bytes-per-sec"] = `"5s"`, `"64MiB"`
	}
	flag.Func("set", "a node setting as KEY=TOML-VALUE; KEY= omits it", func(text string) error {
		key, value, _ := strings.Cut(text, "=")
		settings[key] = value
		return nil
	})
	flag.CommandLine.Parse(os.Args[2:])
	if *binaryPath == "" || *minutes <= 0 || min(*liveMiB, *rate, *flips) < 1 {
		fmt.Fprintln(os.Stderr, "soak: -binary is required, and -minutes, -live-mib, -rate and -flips must be positive")
		os.Exit(2)
	}
	if *v1 {
		settings["storage.api-version"] = "1"
	}
	dir, err := os.MkdirTemp("", "basalt-soak-")
	if err != nil {
		fmt.Fprintln(os.Stderr, "soak:", err)
		os.Exit(2)
	}
	fmt.Printf("seed %d, directory %s\n", *seed, dir)
	var c cluster
	var v verdict.List
	err = run(&c, dir, bitflips, &v)
	c.Kill()
	good, bad := succeeded.Load(), failed.Load()
	v.Add(err == nil, "the run and the final comparison finish", "error: %v", err)
	v.Add(wrong.Load() == 0, "no wrong answer", "%d", wrong.Load())
	v.Add(process.UnexpectedExits.Load() == 0, "no process exits by itself", "%d", process.UnexpectedExits.Load())
	if bitflips {
		v.Add(good > 0 && bad == 0, "no request fails", "%d succeeded, %d failed", good, bad)
	} else {
		v.Add(good > 9*bad, "over 90 % of requests succeed", "%d succeeded, %d failed", good, bad)
	}
	v.Print()
	if !v.Met() {
		fmt.Println("logs and data are kept in", dir)
		os.Exit(1)
	}
	os.RemoveAll(dir)
}

func connect(pd, dir string) ([]*worker, error) {
	logger, properties, err := log.InitLogger(&log.Config{Level: "warn", File: log.FileLogConfig{Filename: filepath.Join(dir, "client.log")}})
	if err != nil {
		return nil, err
	}
	log.ReplaceGlobals(logger, properties)
	version := kvrpcpb.APIVersion_V2
	if *v1 {
		version = kvrpcpb.APIVersion_V1TTL
	}
	raw, err := rawkv.NewClientWithOpts(context.Background(), []string{pd}, rawkv.WithAPIVersion(version))
	if err != nil {
		return nil, err
	}
	stores := []store{rawStore{raw}}
	if !*v1 {
		txn, err := txnkv.NewClient([]string{pd}, txnkv.WithAPIVersion(version))
		if err != nil {
			return nil, err
		}
		stores = append(stores, txnStore{txn})
	}
	var workers []*worker
	for i := range workerCount {
		workers = append(workers, &worker{store: stores[i%len(stores)], prefix: fmt.Sprintf("w%d/", i), model: model{},
			random: rand.New(rand.NewPCG(*seed, uint64(i))), version: uint64(i) << 48, keys: *liveMiB * mib / valueBytes / workerCount})
	}
	return workers, nil
}

func each(workers []*worker, work func(*worker) error) error {
	var group sync.WaitGroup
	errs := make([]error, len(workers))
	for i, w := range workers {
		group.Go(func() {
			errs[i] = work(w)
		})
	}
	group.Wait()
	return errors.Join(errs...)
}

// underLoad runs the faults while the workers run at the paced rate.
func underLoad(workers []*worker, v *verdict.List, faults func() error) error {
	ctx, stop := context.WithCancel(context.Background())
	done, began, before := make(chan error), time.Now(), succeeded.Load()
	pace, progress := time.NewTicker(time.Second/time.Duration(*rate)), time.NewTicker(time.Minute)
	defer pace.Stop()
	defer progress.Stop()
	go func() {
		done <- each(workers, func(w *worker) error {
			for {
				select {
				case <-ctx.Done():
					return nil
				case <-pace.C:
					w.step()
				case <-progress.C:
					fmt.Printf("%v: %d succeeded, %d failed, %d wrong\n", time.Since(began).Round(time.Second), succeeded.Load(), failed.Load(), wrong.Load())
				}
			}
		})
	}()
	err := faults()
	stop()
	achieved := float64(succeeded.Load()-before) / time.Since(began).Seconds()
	v.Add(achieved >= float64(*rate)/4, "at least a quarter of the paced rate", "%.0f requests/s", achieved)
	return errors.Join(err, <-done)
}

func run(c *cluster, dir string, bitflips bool, v *verdict.List) error {
	config := ""
	for key, value := range settings {
		if value != "" {
			config += key + " = " + value + "\n"
		}
	}
	c.Options = launch.Options{Binary: *binaryPath, Dir: dir, MemberCount: 1, Cores: 1, NodeConfig: config}
	if err := c.Start(context.Background()); err != nil {
		return err
	}
	workers, err := connect(c.Members[0].Address, dir)
	if err != nil {
		return err
	}
	if err := each(workers, (*worker).load); err != nil {
		return err
	}
	fmt.Printf("loaded %d MiB\n", *liveMiB)
	duration, random := time.Duration(*minutes*float64(time.Minute)), rand.New(rand.NewPCG(*seed, workerCount))
	if bitflips {
		node := c.Nodes[random.IntN(3)]
		// A clean stop flushes the loaded data to SSTs.
		if err := node.Restart(syscall.SIGTERM); err != nil {
			return err
		}
		if err := underLoad(workers, v, func() error { return flipBits(node, *flips, duration, random) }); err != nil {
			return err
		}
		c.repaired(node, *settle, v)
	} else {
		if err := underLoad(workers, v, func() error { return c.restarts(duration, random, v) }); err != nil {
			return err
		}
		var live float64
		for _, w := range workers {
			live += w.liveBytes()
		}
		var space verdict.List
		waitFor(*settle, func() bool { space = c.space(live); return space.Met() })
		*v = append(*v, space...)
	}
	compared := each(workers, (*worker).compareAll)
	// A split, merge or leader change can interrupt the check. Replicas that differ fail every attempt.
	err = retry(c.consistency)
	v.Add(err == nil, "replicas are equal", "error: %v", err)
	for _, node := range c.Nodes {
		if !bitflips {
			v.Add(node.PeakBytes() <= 512*mib, node.Name+" peak memory <= 512 MiB", "%.0f MiB", node.PeakBytes()/mib)
		}
	}
	return compared
}
