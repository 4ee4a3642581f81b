// Package process starts, signals and stops the servers of a test cluster.
package process

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

// UnexpectedExits counts the processes that exited without a call of Stop.
var UnexpectedExits atomic.Int64

// Process is a PD member or a node. Its CPU time and peak memory are kept across restarts.
// Only Pid is safe for concurrent use.
type Process struct {
	Binary, Dir, Log, Address string
	Arguments                 []string
	// Environment is added to that of the caller.
	Environment []string

	command               *exec.Cmd
	pid                   atomic.Int64
	stopping              atomic.Bool
	exited                chan struct{}
	earlierCPU, peakBytes float64
}

// FreeAddress returns a loopback address with a port that is not in use. It leaves a closed connection on that port,
// so that the kernel gives it to no other socket for a minute.
func FreeAddress() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		return "", err
	}
	defer client.Close()
	server, err := listener.Accept()
	if err != nil {
		return "", err
	}
	return listener.Addr().String(), server.Close()
}

// Start waits until the process is ready. The process is killed when the calling thread ends, so the caller must be
// locked to a thread that outlives it.
func (p *Process) Start() error {
	log, err := os.OpenFile(p.Log, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(p.Binary, append(p.Arguments, "--allow-buffered", "--addr", p.Address, "--data-dir", p.Dir)...)
	command.Env = append(os.Environ(), p.Environment...)
	// SIGKILL also ends a stopped process. In its own group, the process does not receive the terminal's SIGINT.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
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
	p.pid.Store(int64(command.Process.Pid))
	p.stopping.Store(false)
	go func() {
		_, err := bufio.NewReader(output).ReadString('\n')
		ready <- err
		io.Copy(io.Discard, output)
		if err := command.Wait(); !p.stopping.Load() {
			UnexpectedExits.Add(1)
			fmt.Printf("%s exited by itself: %v\n", p.Dir, err)
		}
		p.pid.Store(0)
		close(exited)
	}()
	select {
	case err = <-ready:
	case <-time.After(2 * time.Minute):
		err = os.ErrDeadlineExceeded
	}
	if err != nil {
		return fmt.Errorf("the process did not start (%w): see %s", err, p.Log)
	}
	return nil
}

// Pid is 0 while the process is not running.
func (p *Process) Pid() int { return int(p.pid.Load()) }

// Signal sends a signal that does not end the process.
func (p *Process) Signal(signal syscall.Signal) error {
	if p.command == nil {
		return os.ErrProcessDone
	}
	return p.command.Process.Signal(signal)
}

// Stop sends the signal and waits for the exit. After SIGTERM, an exit code other than 0 is an error.
func (p *Process) Stop(signal syscall.Signal) error {
	command := p.command
	if command == nil {
		return nil
	}
	p.PeakBytes()
	p.stopping.Store(true)
	command.Process.Signal(signal)
	timer := time.AfterFunc(2*time.Minute, func() { command.Process.Kill() })
	<-p.exited
	timer.Stop()
	state := command.ProcessState
	p.earlierCPU += (state.UserTime() + state.SystemTime()).Seconds()
	p.command = nil
	if signal == syscall.SIGTERM && !state.Success() {
		return fmt.Errorf("the process did not stop cleanly (%v): see %s", state, p.Log)
	}
	return nil
}

// Restart stops the process and starts it again after two seconds.
func (p *Process) Restart(signal syscall.Signal) error {
	if err := p.Stop(signal); err != nil {
		return err
	}
	time.Sleep(2 * time.Second)
	return p.Start()
}

// procNumber reads the field at an index after a marker in a file of /proc. It is 0 if the process has exited.
func (p *Process) procNumber(file, marker string, index int) float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", p.Pid(), file))
	_, rest, _ := strings.Cut(string(text), marker)
	fields := strings.Fields(rest)
	if index >= len(fields) {
		return 0
	}
	number, _ := strconv.ParseFloat(fields[index], 64)
	return number
}

// PeakBytes is the largest resident set so far.
func (p *Process) PeakBytes() float64 {
	p.peakBytes = max(p.peakBytes, p.procNumber("status", "VmHWM:", 0)*1024)
	return p.peakBytes
}

// CPUSeconds is the user and system time so far.
func (p *Process) CPUSeconds() float64 {
	const ticksPerSecond = 100
	return p.earlierCPU + (p.procNumber("stat", ")", 11)+p.procNumber("stat", ")", 12))/ticksPerSecond
}
