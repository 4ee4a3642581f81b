package main

import (
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/pdapi"
	"basalt/tests/interop/client-go/internal/wait"
)

// files lists the files with a suffix in a node's data directory, and sums their sizes. It skips files deleted meanwhile.
func files(node *launch.Server, suffix string) (paths []string, bytes float64) {
	filepath.WalkDir(node.Dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && strings.HasSuffix(path, suffix) {
			if info, err := entry.Info(); err == nil {
				paths, bytes = append(paths, path), bytes+float64(info.Size())
			}
		}
		return nil
	})
	return paths, bytes
}

// metric sums a metric over its labels. It is -1 if the node does not report it.
func metric(node *launch.Server, name string) float64 {
	text, _ := pdapi.Fetch(http.MethodGet, "http://"+node.Status+"/metrics", nil)
	sum := -1.0
	for line := range strings.SplitSeq(string(text), "\n") {
		if strings.HasPrefix(line, name+"{") || strings.HasPrefix(line, name+" ") {
			number, _ := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
			sum = max(sum, 0) + number
		}
	}
	return sum
}

// cluster is three nodes and one PD member.
type cluster struct{ launch.Cluster }

// regions returns their number and the sum of their sizes. Both are 0 if PD does not respond.
func (c *cluster) regions() (count int, bytes float64) {
	regions, _ := c.API().Regions()
	for _, r := range regions {
		bytes += r.SizeMiB * mib
	}
	return len(regions), bytes
}

func (c *cluster) waitHealthy() error {
	return wait.Until(context.Background(), "the regions are healthy", 2*time.Minute, time.Second, c.CheckRegions)
}

func (c *cluster) consistency() error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	output, err := exec.CommandContext(ctx, c.Binary, "ctl", "--pd", c.Members[0].Address, "consistency", "--all").CombinedOutput()
	if err != nil {
		fmt.Printf("%s", output)
	}
	return err
}

func waitFor(limit time.Duration, condition func() bool) bool {
	for end := time.Now().Add(limit); !condition(); time.Sleep(time.Second) {
		if time.Now().After(end) {
			return false
		}
	}
	return true
}
