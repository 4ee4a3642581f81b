// Command relay stands in front of a cluster's servers, and puts a long link between them and `basalt mirror`.
//
//	relay DELAY FRONT_HOST BACK_HOST PORT...
//
// It forwards each port of FRONT_HOST, which the servers advertise, to the same port of BACK_HOST, where they listen.
// Data between a server and a `basalt mirror` with the same parent as this process takes DELAY in each direction.
// Other connections are not delayed. It needs no privileges, and prints "ready" once it listens.
package main

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/sockets"
)

const (
	chunkBytes = 32 << 10
	// chunksInFlight is the link's window, in each direction.
	chunksInFlight = 512
)

func main() {
	if len(os.Args) < 5 {
		check.Fail("usage: relay DELAY FRONT_HOST BACK_HOST PORT...")
	}
	delay, err := time.ParseDuration(os.Args[1])
	check.Must(err, "the delay")
	for _, port := range os.Args[4:] {
		listener, err := net.Listen("tcp", net.JoinHostPort(os.Args[2], port))
		check.Must(err, "listening")
		check.Must(sockets.Check(listener), "listening")
		go func() {
			for {
				caller, err := listener.Accept()
				check.Must(err, "accepting")
				go forward(caller, net.JoinHostPort(os.Args[3], port), delay)
			}
		}()
	}
	fmt.Println("ready")
	select {}
}

func forward(caller net.Conn, address string, delay time.Duration) {
	defer caller.Close()
	server, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer server.Close()
	carry := func(target, source net.Conn) { io.Copy(target, source) }
	if isMirror(caller) {
		fmt.Println("delaying a connection to", address)
		// TCP's handshake.
		time.Sleep(2 * delay)
		carry = func(target, source net.Conn) { carryLate(target, source, delay) }
	}
	ended := make(chan struct{}, 2)
	for _, ends := range [][2]net.Conn{{caller, server}, {server, caller}} {
		go func() {
			carry(ends[0], ends[1])
			ended <- struct{}{}
		}()
	}
	<-ended
}

// carryLate keeps reading while earlier data is on its way, so that the delay does not limit the rate.
func carryLate(target, source net.Conn, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	chunks := make(chan chunk, chunksInFlight)
	go func() {
		defer close(chunks)
		buffer := make([]byte, chunkBytes)
		for {
			count, err := source.Read(buffer)
			if err != nil {
				return
			}
			chunks <- chunk{append([]byte(nil), buffer[:count]...), time.Now().Add(delay)}
		}
	}()
	for one := range chunks {
		time.Sleep(time.Until(one.due))
		if _, err := target.Write(one.data); err != nil {
			source.Close()
		}
	}
}

// isMirror reports whether a sibling that runs `basalt mirror` has dialled an accepted connection.
func isMirror(accepted net.Conn) bool {
	inode, err := sockets.PeerInode(accepted)
	if err != nil {
		return false
	}
	processes, _ := filepath.Glob("/proc/[0-9]*")
	for _, process := range processes {
		status, _ := os.ReadFile(process + "/status")
		if !strings.Contains(string(status), fmt.Sprintf("\nPPid:\t%d\n", os.Getppid())) {
			continue
		}
		line, _ := os.ReadFile(process + "/cmdline")
		words := strings.Split(string(line), "\x00")
		pid, _ := strconv.Atoi(filepath.Base(process))
		if len(words) > 1 && words[1] == "mirror" && sockets.IsOpenIn(pid, inode) {
			return true
		}
	}
	return false
}
