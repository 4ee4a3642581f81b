// Package launch runs a cluster of PD members and three nodes on the loopback interface.
//
// A server is killed when the thread that started it ends. A program therefore locks its main goroutine to its thread,
// and starts all servers from there.
package launch

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/process"
	"basalt/tests/interop/client-go/internal/wait"
)

const (
	nodeCount = 3
	// Each wait of Start has this timeout.
	startTimeout = 90 * time.Second
	startPoll    = 250 * time.Millisecond
)

// Server is a PD member or a node.
type Server struct {
	process.Process
	Name string
	// Advertised is the address that clients and other servers dial.
	Advertised string
	// Status is the status address of a node. A PD member has none.
	Status string
}

// IsNode tells a node from a PD member.
func (s *Server) IsNode() bool { return s.Status != "" }

// Addresses returns the advertised addresses.
func Addresses(servers []*Server) (addresses []string) {
	for _, s := range servers {
		addresses = append(addresses, s.Advertised)
	}
	return addresses
}

// Options describe a new cluster.
type Options struct {
	// Dir gets a data directory and a log for each server.
	Binary, Dir        string
	MemberCount, Cores int
	// NodeConfig is the text of the nodes' configuration file. It may be empty.
	NodeConfig string
	// PeerURLs gives each first member a second port for the other members, as TiUP does.
	PeerURLs bool
	// Prepare may change a server's addresses, directory and environment before its first start. It may be nil.
	Prepare func(*Server) error
}

// Cluster is not safe for concurrent use. Set its options, and call Start.
type Cluster struct {
	Options
	Members, Nodes []*Server
	// All includes the members that were removed.
	All []*Server
}

// Start returns when each region has three healthy replicas. After a failure, Kill ends the servers that have started.
func (c *Cluster) Start(ctx context.Context) error {
	if err := c.startMembers(); err != nil {
		return err
	}
	if err := wait.Until(ctx, "PD is configured", startTimeout, startPoll, c.API().IgnoreLowSpace); err != nil {
		return err
	}
	if err := c.startNodes(); err != nil {
		return err
	}
	return wait.Until(ctx, "the cluster starts", startTimeout, startPoll, c.CheckRegions)
}

// StartServer starts a server that is not running. A node gets the current PD members, as from its operator.
func (c *Cluster) StartServer(s *Server) error {
	if s.IsNode() {
		s.Arguments = c.nodeArguments(s)
	}
	return s.Start()
}

// AddMember starts a member with a new name, address and directory, which joins the current members.
func (c *Cluster) AddMember() (*Server, error) {
	urls := "http://" + strings.Join(Addresses(c.Members), ",http://")
	member, err := c.newMember()
	if err != nil {
		return nil, err
	}
	member.Arguments = append(member.Arguments, "--join", urls)
	return member, member.Start()
}

// Kill ends all servers.
func (c *Cluster) Kill() {
	for _, s := range slices.Backward(c.All) {
		s.Stop(syscall.SIGKILL)
	}
}

func (c *Cluster) startMembers() error {
	var initial []string
	for range c.MemberCount {
		member, err := c.newMember()
		if err != nil {
			return err
		}
		url := "http://" + member.Advertised
		if c.PeerURLs {
			address, err := process.FreeAddress()
			if err != nil {
				return err
			}
			url = "http://" + address
			member.Arguments = append(member.Arguments, "--peer-urls", url, "--advertise-peer-urls", url)
		}
		initial = append(initial, member.Name+"="+url)
	}
	for _, member := range c.Members {
		member.Arguments = append(member.Arguments, "--initial-cluster", strings.Join(initial, ","))
		if err := member.Start(); err != nil {
			return err
		}
	}
	return nil
}

func (c *Cluster) startNodes() error {
	if err := os.WriteFile(c.nodeConfigPath(), []byte(c.NodeConfig), 0o644); err != nil {
		return err
	}
	for i := range nodeCount {
		status, err := process.FreeAddress()
		if err != nil {
			return err
		}
		node, err := c.newServer(fmt.Sprint("node-", i+1), status)
		if err != nil {
			return err
		}
		c.Nodes = append(c.Nodes, node)
		if err := c.StartServer(node); err != nil {
			return err
		}
	}
	return nil
}

func (c *Cluster) nodeConfigPath() string { return filepath.Join(c.Dir, "node.toml") }

// The servers share a few CPUs, so their cores are not pinned and do not spin.
func (c *Cluster) nodeArguments(node *Server) []string {
	arguments := []string{"serve", "--pd", strings.Join(Addresses(c.Members), ","), "--status-addr", node.Status,
		"--config", c.nodeConfigPath(), "--cores", fmt.Sprint(c.Cores), "--no-pin", "--idle-spin-us", "0"}
	if node.Advertised != node.Address {
		arguments = append(arguments, "--advertise-addr", node.Advertised)
	}
	return arguments
}

func (c *Cluster) newMember() (*Server, error) {
	// Removed members count too, so that no name is used twice.
	number := len(c.All) - len(c.Nodes) + 1
	member, err := c.newServer(fmt.Sprint("pd-", number), "")
	if err != nil {
		return nil, err
	}
	member.Arguments = []string{"pd", "--name", member.Name}
	if member.Advertised != member.Address {
		member.Arguments = append(member.Arguments, "--advertise-url", "http://"+member.Advertised)
	}
	c.Members = append(c.Members, member)
	return member, nil
}

func (c *Cluster) newServer(name, status string) (*Server, error) {
	address, err := process.FreeAddress()
	if err != nil {
		return nil, err
	}
	dir := filepath.Join(c.Dir, name)
	s := &Server{Name: name, Binary: c.Binary, Dir: dir, Log: dir + ".log", Address: address, Advertised: address, Status: status}
	if c.Prepare != nil {
		if err := c.Prepare(s); err != nil {
			return nil, err
		}
	}
	c.All = append(c.All, s)
	return s, nil
}
