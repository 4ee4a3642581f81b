package main

import (
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/pdapi"
	"basalt/tests/interop/client-go/internal/process"
)

// server is PD or a node. Only a node has a status address.
type server struct {
	process.Process
	status string
}

func newServer(binary, dir string) (s *server, err error) {
	s = &server{Binary: binary, Dir: dir, Log: dir + ".log"}
	s.Address, err = process.FreeAddress()
	return s, err
}

// files lists the files with a suffix in the data directory, and sums their sizes. It skips files deleted meanwhile.
func (p *server) files(suffix string) (paths []string, bytes float64) {
	filepath.WalkDir(p.Dir, func(path string, entry fs.DirEntry, err error) error {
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
func (p *server) metric(name string) float64 {
	text, _ := pdapi.Fetch(http.MethodGet, "http://"+p.status+"/metrics", nil)
	sum := -1.0
	for line := range strings.SplitSeq(string(text), "\n") {
		if strings.HasPrefix(line, name+"{") || strings.HasPrefix(line, name+" ") {
			number, _ := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
			sum = max(sum, 0) + number
		}
	}
	return sum
}

type cluster struct {
	pd    *server
	nodes []*server
}

func (c *cluster) start(binary, dir, config string) (err error) {
	configPath := filepath.Join(dir, "node.toml")
	if err := os.WriteFile(configPath, []byte(config), 0o644); err != nil {
		return err
	}
	if c.pd, err = newServer(binary, filepath.Join(dir, "pd")); err != nil {
		return err
	}
	c.pd.Arguments = []string{"pd"}
	if err := c.pd.Start(); err != nil {
		return err
	}
	for i := range 3 {
		node, err := newServer(binary, filepath.Join(dir, fmt.Sprint("node-", i+1)))
		if err != nil {
			return err
		}
		if node.status, err = process.FreeAddress(); err != nil {
			return err
		}
		node.Arguments = []string{"serve", "--pd", c.pd.Address, "--status-addr", node.status, "--cores", "1",
			"--no-pin", "--idle-spin-us", "0", "--config", configPath}
		c.nodes = append(c.nodes, node)
		if err := node.Start(); err != nil {
			return err
		}
	}
	if err := pdapi.Member(c.pd.Address).IgnoreLowSpace(); err != nil {
		return err
	}
	return c.waitHealthy()
}

func (c *cluster) kill() {
	for _, p := range append(c.nodes, c.pd) {
		if p != nil {
			p.Stop(syscall.SIGKILL)
		}
	}
}

// regions returns their number, the sum of their sizes, and whether each has a leader and three healthy voters.
func (c *cluster) regions() (count int, bytes float64, healthy bool) {
	regions, err := pdapi.Member(c.pd.Address).Regions()
	for _, r := range regions {
		bytes += r.SizeMiB * mib
	}
	return len(regions), bytes, err == nil && pdapi.Healthy(regions)
}

func (c *cluster) waitHealthy() error {
	if !waitFor(2*time.Minute, func() bool { _, _, healthy := c.regions(); return healthy }) {
		return fmt.Errorf("not every region has three healthy replicas after two minutes")
	}
	return nil
}

func (c *cluster) consistency() error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	output, err := exec.CommandContext(ctx, c.pd.Binary, "ctl", "--pd", c.pd.Address, "consistency", "--all").CombinedOutput()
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
