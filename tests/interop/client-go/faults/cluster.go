package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/pdapi"
	"basalt/tests/interop/client-go/internal/process"

	"github.com/tikv/client-go/v2/util/codec"
)

// Each key prefix has its own region. The last raw one takes only large values.
var (
	rawPrefixes = []string{"r0", "r1", "r2"}
	largePrefix = "s0"
	txnPrefixes = []string{"t0", "t1", "t2"}
	prefixes    = slices.Concat(rawPrefixes, []string{largePrefix}, txnPrefixes)
)

// server is a node or a PD member behind its proxy.
type server struct {
	process.Process
	name  string
	proxy net.Listener
	disk  *disk
	clock clock
	store uint64
}

func (s *server) advertised() string { return s.proxy.Addr().String() }

func (s *server) kill() { s.Stop(syscall.SIGKILL) }

// remove kills a server and unmounts its disk, which must not be frozen. The proxy keeps its port, so that those who
// still dial it reach no other program.
func (s *server) remove() error {
	s.kill()
	if d := s.disk; d != nil {
		s.disk = nil
		return d.unmount()
	}
	return nil
}

// topology is what the direct probes know of the cluster.
type topology struct {
	members []string
	stores  map[uint64]string
	regions []pdapi.Region
}

// region returns the region of a prefix.
func (t *topology) region(prefix string) pdapi.Region {
	key := boundary(prefix)
	for _, r := range t.regions {
		if r.Start <= key && (r.End == "" || key < r.End) {
			return r
		}
	}
	return pdapi.Region{}
}

// boundary is memcomparable also for raw prefixes, because the transactional client decodes all region boundaries.
func boundary(prefix string) string { return fmt.Sprintf("%X", codec.EncodeBytes(nil, []byte(prefix))) }

// cluster is three nodes and three PD members. Other goroutines than main's use only its topology.
type cluster struct {
	binary, dir string
	// clockstep is the path of the library that steps clocks, or empty if none is stepped.
	clockstep      string
	ownDisks       bool
	network        *network
	nodes, members []*server
	// all includes the members that were replaced.
	all         []*server
	memberCount int
	topology    atomic.Pointer[topology]
}

func names(servers []*server, except *server) (list []string) {
	for _, s := range servers {
		if s != except {
			list = append(list, s.name)
		}
	}
	return list
}

func addresses(servers []*server) (list []string) {
	for _, s := range servers {
		list = append(list, s.advertised())
	}
	return list
}

func (c *cluster) newServer(name string) (_ *server, err error) {
	dir := filepath.Join(c.dir, name)
	s := &server{name: name, Binary: c.binary, Dir: filepath.Join(dir, "data"), Log: dir + ".log"}
	if s.Address, err = process.FreeAddress(); err != nil {
		return nil, err
	}
	if s.proxy, err = c.network.proxy(name, s.Address, s.Pid); err != nil {
		return nil, err
	}
	c.all = append(c.all, s)
	if c.ownDisks {
		s.disk, err = mountDisk(dir)
	}
	return s, err
}

func (c *cluster) newMember() (*server, error) {
	c.memberCount++
	s, err := c.newServer(fmt.Sprint("pd-", c.memberCount))
	if err != nil {
		return nil, err
	}
	s.Arguments = []string{"pd", "--name", s.name, "--advertise-url", "http://" + s.advertised()}
	c.members = append(c.members, s)
	if c.clockstep != "" {
		s.clock = clock(filepath.Join(c.dir, s.name+".clock"))
		s.Environment = s.clock.environment(c.clockstep)
		err = s.clock.set(0)
	}
	return s, err
}

// startServer gives a node the current PD members, as its operator would.
func (c *cluster) startServer(s *server) error {
	if slices.Contains(c.nodes, s) {
		s.Arguments = []string{"serve", "--pd", strings.Join(addresses(c.members), ","), "--advertise-addr", s.advertised(),
			"--status-addr", "127.0.0.1:0", "--cores", fmt.Sprint(*cores), "--no-pin", "--idle-spin-us", "0"}
	}
	return s.Start()
}

func (c *cluster) start(ctx context.Context) error {
	var initial []string
	for i := range 3 {
		member, err := c.newMember()
		if err != nil {
			return err
		}
		initial = append(initial, member.name+"=http://"+member.advertised())
		node, err := c.newServer(fmt.Sprint("node-", i+1))
		if err != nil {
			return err
		}
		c.nodes = append(c.nodes, node)
	}
	for _, member := range c.members {
		member.Arguments = append(member.Arguments, "--initial-cluster", strings.Join(initial, ","))
	}
	for _, s := range slices.Concat(c.members, c.nodes) {
		if err := c.startServer(s); err != nil {
			return err
		}
	}
	if err := until(ctx, "PD is configured", pdapi.Member(c.members[0].Address).IgnoreLowSpace); err != nil {
		return err
	}
	if err := until(ctx, "the cluster starts", c.healthy); err != nil {
		return err
	}
	return until(ctx, "the regions are split", c.split)
}

func (c *cluster) stop() (err error) {
	for _, s := range c.all {
		err = errors.Join(err, s.remove())
	}
	return err
}

// leader returns the PD member that names itself as the leader.
func (c *cluster) leader() (*server, error) {
	for _, member := range c.members {
		var leader struct{ Name string }
		if member.Pid() != 0 && pdapi.Member(member.Address).Get("leader", &leader) == nil && leader.Name == member.name {
			return member, nil
		}
	}
	return nil, errors.New("PD has no leader")
}

func (c *cluster) send(method, path string, body map[string]any) error {
	leader, err := c.leader()
	if err != nil {
		return err
	}
	return pdapi.Member(leader.Address).Send(method, path, body)
}

// healthy refreshes the topology. It fails unless all PD members and all replicas are healthy.
func (c *cluster) healthy() error {
	leader, err := c.leader()
	if err != nil {
		return err
	}
	api := pdapi.Member(leader.Address)
	var members []struct{ Health bool }
	var stores struct {
		Stores []struct {
			Store struct {
				ID      uint64
				Address string
			}
		}
	}
	regions, err := api.Regions()
	if err := errors.Join(err, api.Get("health", &members), api.Get("stores", &stores)); err != nil {
		return err
	}
	if len(members) != 3 || slices.Contains(members, struct{ Health bool }{false}) {
		return fmt.Errorf("PD does not have three healthy members: %v", members)
	}
	if !pdapi.Healthy(regions) {
		return fmt.Errorf("not every region has a leader and three healthy voters: %+v", regions)
	}
	t := &topology{members: addresses(c.members), stores: map[uint64]string{}, regions: regions}
	for _, s := range stores.Stores {
		t.stores[s.Store.ID] = s.Store.Address
		if i := slices.Index(addresses(c.nodes), s.Store.Address); i >= 0 {
			c.nodes[i].store = s.Store.ID
		}
	}
	c.topology.Store(t)
	return nil
}

// split succeeds once each prefix has its own region, and otherwise asks for the missing splits.
func (c *cluster) split() error {
	if err := c.healthy(); err != nil {
		return err
	}
	var missing []string
	for _, prefix := range prefixes[1:] {
		if key := boundary(prefix); c.topology.Load().region(prefix).Start != key {
			missing = append(missing, key)
		}
	}
	if missing == nil {
		return nil
	}
	err := c.send(http.MethodPost, "regions/split", map[string]any{"split_keys": missing})
	return errors.Join(fmt.Errorf("no region starts at %v", missing), err)
}

// pauseSchedulers keeps PD from moving leaders for a time, which replaces that of an earlier call.
func (c *cluster) pauseSchedulers(seconds int) error {
	return c.send(http.MethodPost, "schedulers/all", map[string]any{"delay": seconds})
}

// placeLeaders succeeds once the regions are led by the nodes in turn, and otherwise asks for the missing transfers.
func (c *cluster) placeLeaders(nodes []*server) (err error) {
	if err := errors.Join(c.pauseSchedulers(60), c.split()); err != nil {
		return err
	}
	for i, prefix := range prefixes {
		node, region := nodes[i%len(nodes)], c.topology.Load().region(prefix)
		if region.Leader.Store != node.store {
			order := map[string]any{"name": "transfer-leader", "region_id": region.ID, "to_store_id": node.store}
			err = errors.Join(err, fmt.Errorf("%s does not lead region %d", node.name, region.ID), c.send(http.MethodPost, "operators", order))
		}
	}
	return err
}

// replace removes a dead member from PD, and adds one with a new name, address and disk.
func (c *cluster) replace(ctx context.Context, dead *server) error {
	c.members = slices.DeleteFunc(c.members, func(s *server) bool { return s == dead })
	t := *c.topology.Load()
	t.members = addresses(c.members)
	c.topology.Store(&t)
	err := until(ctx, "PD removes "+dead.name, func() error {
		var list struct{ Members []struct{ Name string } }
		if pdapi.Member(c.members[0].Address).Get("members", &list) == nil && len(list.Members) == 2 {
			return nil
		}
		return c.send(http.MethodDelete, "members/name/"+dead.name, nil)
	})
	if err != nil {
		return err
	}
	member, err := c.newMember()
	if err != nil {
		return err
	}
	member.Arguments = append(member.Arguments, "--join", "http://"+strings.Join(t.members, ",http://"))
	if err := member.Start(); err != nil {
		return err
	}
	return errors.Join(until(ctx, member.name+" joins", c.healthy), dead.remove())
}

// until repeats an attempt until it succeeds, for at most 90 s.
func until(ctx context.Context, what string, attempt func() error) error {
	for end := time.Now().Add(90 * time.Second); ; {
		err := attempt()
		if err == nil {
			return nil
		}
		if time.Now().After(end) {
			return fmt.Errorf("timed out waiting until %s: %w", what, err)
		}
		if err := sleep(ctx, 250*time.Millisecond); err != nil {
			return err
		}
	}
}

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(duration):
		return nil
	}
}
