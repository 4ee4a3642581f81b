package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

var unexpectedExits atomic.Int64

// process is PD or a node. Its CPU time and peak memory are kept across restarts.
type process struct {
	binary, dir, address, status string
	arguments                    []string
	command                      *exec.Cmd
	stopping                     atomic.Bool
	exited                       chan struct{}
	earlierCPU, peakBytes        float64
}

func freeAddress() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	return listener.Addr().String(), listener.Close()
}

func (p *process) start() error {
	log, err := os.OpenFile(p.dir+".log", os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(p.binary, append(p.arguments, "--die-with-parent", "--allow-buffered", "--addr", p.address, "--data-dir", p.dir)...)
	command.Stderr = log
	output, err := command.StdoutPipe()
	if err != nil {
		return err
	}
	if err := command.Start(); err != nil {
		return err
	}
	exited, ready := make(chan struct{}), make(chan error, 1)
	p.command, p.exited = command, exited
	p.stopping.Store(false)
	go func() {
		_, err := bufio.NewReader(output).ReadString('\n')
		ready <- err
		io.Copy(io.Discard, output)
		if err := command.Wait(); !p.stopping.Load() {
			unexpectedExits.Add(1)
			fmt.Printf("%s exited by itself: %v\n", p.dir, err)
		}
		close(exited)
	}()
	select {
	case err = <-ready:
	case <-time.After(2 * time.Minute):
		err = os.ErrDeadlineExceeded
	}
	if err != nil {
		return fmt.Errorf("the process did not start (%w): see %s.log", err, p.dir)
	}
	return nil
}

func (p *process) stop(signal syscall.Signal) error {
	if p.command == nil {
		return nil
	}
	p.peak()
	p.stopping.Store(true)
	p.command.Process.Signal(signal)
	timer := time.AfterFunc(2*time.Minute, func() { p.command.Process.Kill() })
	<-p.exited
	timer.Stop()
	state := p.command.ProcessState
	p.earlierCPU += (state.UserTime() + state.SystemTime()).Seconds()
	p.command = nil
	if signal == syscall.SIGTERM && !state.Success() {
		return fmt.Errorf("the process did not stop cleanly (%v): see %s.log", state, p.dir)
	}
	return nil
}

func (p *process) restart(signal syscall.Signal) error {
	if err := p.stop(signal); err != nil {
		return err
	}
	time.Sleep(2 * time.Second)
	return p.start()
}

// procNumber reads the field at an index after a marker in a file of /proc. It is 0 if the process has exited.
func (p *process) procNumber(file, marker string, index int) float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", p.command.Process.Pid, file))
	_, rest, _ := strings.Cut(string(text), marker)
	fields := strings.Fields(rest)
	if index >= len(fields) {
		return 0
	}
	number, _ := strconv.ParseFloat(fields[index], 64)
	return number
}

func (p *process) peak() float64 {
	p.peakBytes = max(p.peakBytes, p.procNumber("status", "VmHWM:", 0)*1024)
	return p.peakBytes
}

func (p *process) cpuSeconds() float64 {
	const ticksPerSecond = 100
	return p.earlierCPU + (p.procNumber("stat", ")", 11)+p.procNumber("stat", ")", 12))/ticksPerSecond
}

// files lists the files with a suffix in the data directory, and sums their sizes. It skips files deleted meanwhile.
func (p *process) files(suffix string) (paths []string, bytes float64) {
	filepath.WalkDir(p.dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && strings.HasSuffix(path, suffix) {
			if info, err := entry.Info(); err == nil {
				paths, bytes = append(paths, path), bytes+float64(info.Size())
			}
		}
		return nil
	})
	return paths, bytes
}

func fetch(url string) ([]byte, error) {
	response, err := (&http.Client{Timeout: 10 * time.Second}).Get(url)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", url, response.Status)
	}
	return io.ReadAll(response.Body)
}

// metric sums a metric over its labels. It is -1 if the node does not report it.
func (p *process) metric(name string) float64 {
	text, _ := fetch("http://" + p.status + "/metrics")
	sum := -1.0
	for _, line := range strings.Split(string(text), "\n") {
		if strings.HasPrefix(line, name+"{") || strings.HasPrefix(line, name+" ") {
			number, _ := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
			sum = max(sum, 0) + number
		}
	}
	return sum
}

type cluster struct {
	pd    *process
	nodes []*process
}

func (c *cluster) start(binary, dir, config string) (err error) {
	configPath := filepath.Join(dir, "node.toml")
	if err := os.WriteFile(configPath, []byte(config), 0o644); err != nil {
		return err
	}
	c.pd = &process{binary: binary, dir: filepath.Join(dir, "pd"), arguments: []string{"pd"}}
	if c.pd.address, err = freeAddress(); err != nil {
		return err
	}
	if err := c.pd.start(); err != nil {
		return err
	}
	for i := range 3 {
		node := &process{binary: binary, dir: filepath.Join(dir, fmt.Sprint("node-", i+1))}
		if node.address, err = freeAddress(); err != nil {
			return err
		}
		if node.status, err = freeAddress(); err != nil {
			return err
		}
		node.arguments = []string{"serve", "--pd", c.pd.address, "--status-addr", node.status, "--cores", "1",
			"--no-pin", "--idle-spin-us", "0", "--config", configPath}
		c.nodes = append(c.nodes, node)
		if err := node.start(); err != nil {
			return err
		}
	}
	return c.waitHealthy()
}

func (c *cluster) kill() {
	for _, p := range append(c.nodes, c.pd) {
		if p != nil {
			p.stop(syscall.SIGKILL)
		}
	}
}

func (c *cluster) api(path string, into any) error {
	text, err := fetch("http://" + c.pd.address + "/pd/api/v1/" + path)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, into)
}

// regions returns their number, the sum of their sizes, and whether each has a leader and three healthy voters.
func (c *cluster) regions() (count int, bytes float64, healthy bool) {
	var answer struct {
		Regions []struct {
			Size  float64 `json:"approximate_size"`
			Peers []struct {
				Role string `json:"role_name"`
			}
			Leader  struct{ ID uint64 }
			Down    []any `json:"down_peers"`
			Pending []any `json:"pending_peers"`
		}
	}
	healthy = c.api("regions", &answer) == nil && len(answer.Regions) > 0
	for _, r := range answer.Regions {
		bytes += r.Size * mib
		healthy = healthy && r.Leader.ID != 0 && len(r.Peers) == 3 && len(r.Down)+len(r.Pending) == 0
		for _, peer := range r.Peers {
			healthy = healthy && peer.Role == "Voter"
		}
	}
	return len(answer.Regions), bytes, healthy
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
	output, err := exec.CommandContext(ctx, c.pd.binary, "ctl", "--pd", c.pd.address, "consistency", "--all").CombinedOutput()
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
