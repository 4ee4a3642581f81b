package main

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/verdict"

	"github.com/docker/go-units"
)

// cpuPerOperation measures the nodes' CPU microseconds per successful request for a period.
func (c *cluster) cpuPerOperation(period time.Duration) float64 {
	total := func() (sum float64) {
		for _, node := range c.Nodes {
			sum += node.CPUSeconds()
		}
		return sum
	}
	cpu, operations := total(), succeeded.Load()
	time.Sleep(period)
	return (total() - cpu) * 1e6 / float64(succeeded.Load()-operations)
}

// restarts measures CPU in the first and last sixth of the run. Between them it alternates rolling restarts and kills.
func (c *cluster) restarts(duration time.Duration, random *rand.Rand, v *verdict.List) error {
	window := duration / 6
	first := c.cpuPerOperation(window)
	for round, end := 0, time.Now().Add(3*window+window/2); time.Now().Before(end); round++ {
		nodes, signal := c.Nodes, syscall.SIGTERM
		if round%3 != 0 {
			nodes, signal = []*launch.Server{c.Nodes[random.IntN(3)]}, syscall.SIGKILL
		}
		for _, node := range nodes {
			fmt.Printf("restarting %s (%v)\n", node.Name, signal)
			if err := node.Restart(signal); err != nil {
				return err
			}
			if err := c.waitHealthy(); err != nil {
				return err
			}
		}
		time.Sleep(min(window/4, time.Until(end)))
	}
	time.Sleep(window / 2)
	last := c.cpuPerOperation(window)
	v.Add(last <= 1.3*first, "CPU per operation <= 1.3 x first", "%.0f us, then %.0f us: %.2f x", first, last, last/first)
	return nil
}

func (c *cluster) space(live float64) (v verdict.List) {
	near := func(a, b float64) bool { return math.Abs(a-b) <= b/4 }
	count, size := c.regions()
	v.Add(near(size, live), "region sizes within 25 % of live data", "%.0f MiB in %d regions, %.0f MiB live", size/mib, count, live/mib)
	var answer struct {
		Stores []struct {
			Store  struct{ Address string }
			Status struct {
				Used string `json:"used_size"`
			}
		}
	}
	err := c.API().Get("stores", &answer)
	for _, node := range c.Nodes {
		_, ssts := files(node, ".sst")
		_, log := files(node, ".raftlog")
		v.Add(ssts <= 2*live, node.Name+" SSTs <= 2 x live data", "%.0f MiB: %.2f x", ssts/mib, ssts/live)
		var used int64
		for _, s := range answer.Stores {
			if s.Store.Address == node.Address {
				used, err = units.RAMInBytes(s.Status.Used)
			}
		}
		v.Add(err == nil && near(float64(used), ssts+log), node.Name+" used_size within 25 % of files", "%d MiB, files %.0f MiB", used/mib, (ssts+log)/mib)
	}
	return v
}

// flipBit inverts one bit of an SST in place. It reports false if the file has disappeared or may still be being
// written: a node that cannot read back a file that it has just flushed stops, as for any failed disk.
func flipBit(path string, random *rand.Rand) (bool, error) {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil || info.Size() == 0 || time.Since(info.ModTime()) < time.Second {
		return false, err
	}
	// The filter, index and footer are a small part at the end of the file, so half of the flips aim there.
	span := min(info.Size(), []int64{math.MaxInt64, math.MaxInt64, 16 << 10, 53}[random.IntN(4)])
	offset, b := info.Size()-1-random.Int64N(span), []byte{0}
	if _, err := file.ReadAt(b, offset); err != nil {
		return false, err
	}
	b[0] ^= 1 << random.IntN(8)
	if _, err := file.WriteAt(b, offset); err != nil {
		return false, err
	}
	return true, file.Sync()
}

func flipBits(node *launch.Server, flips int, duration time.Duration, random *rand.Rand) error {
	end := time.Now().Add(2*duration + time.Minute)
	for done := 0; done < flips; time.Sleep(duration / time.Duration(flips)) {
		if time.Now().After(end) {
			return fmt.Errorf("only %d of %d bits were flipped: the node has no SSTs", done, flips)
		}
		paths, _ := files(node, ".sst")
		paths = slices.DeleteFunc(paths, func(path string) bool { return !strings.HasSuffix(filepath.Dir(path), "/engine") })
		if len(paths) == 0 {
			continue
		}
		flipped, err := flipBit(paths[random.IntN(len(paths))], random)
		if err != nil {
			return err
		}
		if flipped {
			done++
		}
	}
	return nil
}

// repaired waits until the node has had no corrupt range for several scrub intervals, then restarts it.
func (c *cluster) repaired(node *launch.Server, limit time.Duration, v *verdict.List) {
	since := time.Now()
	clean := waitFor(limit, func() bool {
		if c.CheckRegions() != nil || metric(node, "basalt_shard_corrupt_ranges") != 0 {
			since = time.Now()
		}
		return time.Since(since) > 20*time.Second
	})
	v.Add(clean, "healthy replicas, no corrupt range", "%.0f corrupt ranges", metric(node, "basalt_shard_corrupt_ranges"))
	found := metric(node, "basalt_shard_corruptions_total")
	v.Add(found > 0, "corruption was detected", "%.0f times", found)
	err := node.Restart(syscall.SIGTERM)
	if err == nil {
		err = c.waitHealthy()
	}
	v.Add(err == nil, "the node restarts", "error: %v", err)
}
