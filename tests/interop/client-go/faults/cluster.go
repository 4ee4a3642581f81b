package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/pdapi"
	"basalt/tests/interop/client-go/internal/wait"
)

// Each key prefix has its own region. The last raw one takes only large values.
var (
	rawPrefixes = []string{"r0", "r1", "r2"}
	largePrefix = "s0"
	txnPrefixes = []string{"t0", "t1", "t2"}
	prefixes    = slices.Concat(rawPrefixes, []string{largePrefix}, txnPrefixes)
)

// topology is what the direct probes know of the cluster.
type topology struct {
	members []string
	stores  map[uint64]string
	regions []pdapi.Region
}

// region returns the region of a prefix.
func (t *topology) region(prefix string) pdapi.Region {
	key := launch.Boundary(prefix)
	for _, r := range t.regions {
		if r.Start <= key && (r.End == "" || key < r.End) {
			return r
		}
	}
	return pdapi.Region{}
}

// store returns the ID of a node's store.
func (t *topology) store(node *launch.Server) uint64 {
	for id, address := range t.stores {
		if address == node.Advertised {
			return id
		}
	}
	return 0
}

// cluster is three nodes and three PD members, each behind its proxy. Other goroutines than main's use only its topology.
type cluster struct {
	launch.Cluster
	// clockstep is the path of the library that steps clocks, or empty if none is stepped.
	clockstep string
	ownDisks  bool
	disks     map[*launch.Server]*disk
	network   *network
	topology  atomic.Pointer[topology]
}

func newCluster(dir string, ownDisks bool) *cluster {
	c := &cluster{ownDisks: ownDisks, disks: map[*launch.Server]*disk{}, network: newNetwork()}
	c.Options = launch.Options{Binary: *binaryPath, Dir: dir, MemberCount: 3, Cores: *cores, Prepare: c.equip}
	return c
}

func names(servers []*launch.Server, except *launch.Server) (list []string) {
	for _, s := range servers {
		if s != except {
			list = append(list, s.Name)
		}
	}
	return list
}

func (c *cluster) clock(member *launch.Server) clock {
	return clock(filepath.Join(c.Dir, member.Name+".clock"))
}

// equip gives a new server the proxy, the clock and the disk on which faults act.
func (c *cluster) equip(s *launch.Server) error {
	proxy, err := c.network.proxy(s.Name, s.Address, s.Pid)
	if err != nil {
		return err
	}
	s.Advertised = proxy.Addr().String()
	if s.IsNode() {
		// Nothing here reads the status, and another program may take a fixed port while the node is down.
		s.Status = "127.0.0.1:0"
	} else if c.clockstep != "" {
		s.Environment = c.clock(s).environment(c.clockstep)
		if err := c.clock(s).set(0); err != nil {
			return err
		}
	}
	if c.ownDisks {
		mounted, err := mountDisk(s.Dir)
		if err != nil {
			return err
		}
		c.disks[s], s.Dir = mounted, filepath.Join(s.Dir, "data")
	}
	return nil
}

func (c *cluster) start(ctx context.Context) error {
	if err := c.Start(ctx); err != nil {
		return err
	}
	return until(ctx, "the regions are split", c.restoreRegions)
}

// remove kills a server and unmounts its disk, which must not be frozen. The proxy keeps its port, so that those who
// still dial it reach no other program.
func (c *cluster) remove(s *launch.Server) error {
	s.Stop(syscall.SIGKILL)
	if d := c.disks[s]; d != nil {
		delete(c.disks, s)
		return d.unmount()
	}
	return nil
}

func (c *cluster) stop() (err error) {
	for _, s := range c.All {
		err = errors.Join(err, c.remove(s))
	}
	return err
}

// leader returns the PD member that names itself as the leader.
func (c *cluster) leader() (*launch.Server, error) {
	for _, member := range c.Members {
		var leader struct{ Name string }
		if member.Pid() != 0 && pdapi.Member(member.Address).Get("leader", &leader) == nil && leader.Name == member.Name {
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
	t := &topology{members: launch.Addresses(c.Members), stores: map[uint64]string{}, regions: regions}
	for _, s := range stores.Stores {
		t.stores[s.Store.ID] = s.Store.Address
	}
	c.topology.Store(t)
	return nil
}

// restoreRegions succeeds once each prefix has its own region and the cluster is healthy.
func (c *cluster) restoreRegions() error {
	if err := c.Split(prefixes); err != nil {
		return err
	}
	return c.healthy()
}

// pauseSchedulers keeps PD from moving leaders for a time, which replaces that of an earlier call.
func (c *cluster) pauseSchedulers(seconds int) error {
	return c.send(http.MethodPost, "schedulers/all", map[string]any{"delay": seconds})
}

// placeLeaders succeeds once the regions are led by the nodes in turn, and otherwise asks for the missing transfers.
func (c *cluster) placeLeaders(nodes []*launch.Server) (err error) {
	if err := errors.Join(c.pauseSchedulers(60), c.restoreRegions()); err != nil {
		return err
	}
	t := c.topology.Load()
	for i, prefix := range prefixes {
		node, region := nodes[i%len(nodes)], t.region(prefix)
		if region.Leader.Store != t.store(node) {
			operator := map[string]any{"name": "transfer-leader", "region_id": region.ID, "to_store_id": t.store(node)}
			err = errors.Join(err, fmt.Errorf("%s does not lead region %d", node.Name, region.ID), c.send(http.MethodPost, "operators", operator))
		}
	}
	return err
}

// replace removes a dead member from PD, and adds one with a new name, address and disk.
func (c *cluster) replace(ctx context.Context, dead *launch.Server) error {
	c.Members = slices.DeleteFunc(c.Members, func(s *launch.Server) bool { return s == dead })
	t := *c.topology.Load()
	t.members = launch.Addresses(c.Members)
	c.topology.Store(&t)
	err := until(ctx, "PD removes "+dead.Name, func() error {
		var list struct{ Members []struct{ Name string } }
		if c.API().Get("members", &list) == nil && len(list.Members) == 2 {
			return nil
		}
		return c.send(http.MethodDelete, "members/name/"+dead.Name, nil)
	})
	if err != nil {
		return err
	}
	member, err := c.AddMember()
	if err != nil {
		return err
	}
	return errors.Join(until(ctx, member.Name+" joins", c.healthy), c.remove(dead))
}

// until repeats an attempt until it succeeds, for at most 90 s.
func until(ctx context.Context, what string, attempt func() error) error {
	return wait.Until(ctx, what, 90*time.Second, 250*time.Millisecond, attempt)
}
