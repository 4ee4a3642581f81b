package main

import (
	"errors"
	"maps"
	"net"
	"sync"
	"time"

	"basalt/tests/interop/client-go/internal/sockets"
)

// client stands for this program at one end of a link.
const client = "client"

// link is one direction between two named processes. It covers all their connections, whichever side dialled.
type link struct{ from, to string }

// network puts a TCP proxy in front of each server, which advertises the proxy's address as its own.
// A cut link delays data and closes until it is healed, as packet loss does under TCP.
type network struct {
	mutex  sync.Mutex
	healed *sync.Cond
	pids   map[string]func() int
	cuts   map[link]bool
	limits map[link]*limit
}

// limit is a bandwidth that the connections of a link share.
type limit struct {
	bytesPerSecond float64
	busyUntil      time.Time
}

func newNetwork() *network {
	n := &network{pids: map[string]func() int{}, cuts: map[link]bool{}, limits: map[link]*limit{}}
	n.healed = sync.NewCond(&n.mutex)
	return n
}

// both returns the links in both directions between a process and the others.
func both(name string, others []string) (links []link) {
	for _, other := range others {
		links = append(links, link{name, other}, link{other, name})
	}
	return links
}

func (n *network) cut(links ...link) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for _, l := range links {
		n.cuts[l] = true
	}
}

func (n *network) narrow(bytesPerSecond float64, links ...link) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for _, l := range links {
		n.limits[l] = &limit{bytesPerSecond: bytesPerSecond}
	}
}

func (n *network) heal() {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	clear(n.cuts)
	clear(n.limits)
	n.healed.Broadcast()
}

// transmit waits until a link has carried so many bytes.
func (n *network) transmit(l link, bytes int) {
	n.mutex.Lock()
	for n.cuts[l] {
		n.healed.Wait()
	}
	var wait time.Duration
	if limit := n.limits[l]; limit != nil {
		// The credit makes up for sleeps that end late.
		if earliest := time.Now().Add(-20 * time.Millisecond); limit.busyUntil.Before(earliest) {
			limit.busyUntil = earliest
		}
		limit.busyUntil = limit.busyUntil.Add(time.Duration(float64(bytes) / limit.bytesPerSecond * float64(time.Second)))
		wait = time.Until(limit.busyUntil)
	}
	n.mutex.Unlock()
	time.Sleep(wait)
}

// proxy forwards connections to a server's address until the listener is closed. Its pid is 0 while it is down.
func (n *network) proxy(name, address string, pid func() int) (net.Listener, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	if err := sockets.Check(listener); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	n.mutex.Lock()
	n.pids[name] = pid
	n.mutex.Unlock()
	go func() {
		for {
			near, err := listener.Accept()
			if err != nil {
				return
			}
			go func() {
				defer near.Close()
				// While the server is down, its port may belong to another program.
				if pid() != 0 {
					n.forward(near, name, address)
				}
			}()
		}
	}()
	return listener, nil
}

func (n *network) forward(near net.Conn, name, address string) {
	far, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer far.Close()
	caller, found := n.caller(near)
	if !found {
		return
	}
	done := make(chan struct{})
	go func() {
		n.copy(near, far, link{name, caller})
		close(done)
	}()
	n.copy(far, near, link{caller, name})
	<-done
}

func (n *network) copy(target, source net.Conn, l link) {
	defer target.Close()
	buffer := make([]byte, 16<<10)
	for {
		count, err := source.Read(buffer)
		n.transmit(l, count)
		if err != nil {
			return
		}
		if _, err := target.Write(buffer[:count]); err != nil {
			return
		}
	}
}

// caller names the process that dialled an accepted connection. It finds none if that end is closed already.
func (n *network) caller(accepted net.Conn) (string, bool) {
	inode, err := sockets.PeerInode(accepted)
	if err != nil || inode == 0 {
		return "", false
	}
	n.mutex.Lock()
	pids := maps.Clone(n.pids)
	n.mutex.Unlock()
	for name, pid := range pids {
		if sockets.IsOpenIn(pid(), inode) {
			return name, true
		}
	}
	// A socket that is still open was not missed in a server.
	again, err := sockets.PeerInode(accepted)
	return client, err == nil && again == inode
}
