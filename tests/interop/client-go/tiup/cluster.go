package main

import (
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/pdapi"
	"basalt/tests/interop/client-go/internal/process"

	"github.com/tikv/client-go/v2/util/codec"
)

const regionCount = 24

// server is a PD member or a node. Only a node has a status address.
type server struct {
	process.Process
	name, status string
}

type cluster struct{ members, nodes []*server }

func freeAddress() string {
	address, err := process.FreeAddress()
	check.Must(err, "a port")
	return address
}

// prefix starts all keys of one region, raw or encoded.
func prefix(region int) string { return fmt.Sprintf("r%02d", region) }

func startCluster(binary, dir string) *cluster {
	newServer := func(kind string, index int) *server {
		s := &server{name: fmt.Sprintf("%s-%d", kind, index)}
		s.Binary, s.Address, s.Dir, s.Log = binary, freeAddress(), filepath.Join(dir, s.name), filepath.Join(dir, s.name+".log")
		return s
	}
	c := &cluster{}
	var initial []string
	for i := range 3 {
		member, peerURL := newServer("pd", i), "http://"+freeAddress()
		member.Arguments = []string{"pd", "--name", member.name, "--peer-urls", peerURL, "--advertise-peer-urls", peerURL}
		c.members, initial = append(c.members, member), append(initial, member.name+"="+peerURL)
	}
	for _, member := range c.members {
		member.Arguments = append(member.Arguments, "--initial-cluster", strings.Join(initial, ","))
		check.Must(member.Start(), member.name)
	}
	until("a PD leader", time.Second, func() error { return c.anyMember(pdapi.Member.IgnoreLowSpace) })
	config := filepath.Join(dir, "tikv.toml")
	check.Must(os.WriteFile(config, []byte("memory-usage-limit = '1GiB'\nstorage.reserve-space = 0\n"), 0o644), config)
	for i := range 3 {
		node := newServer("node", i)
		node.status = freeAddress()
		node.Arguments = []string{"serve", "--pd", strings.Join(c.pdAddresses(), ","), "--status-addr", node.status,
			"--config", config, "--cores=2", "--no-pin", "--idle-spin-us=0"}
		check.Must(node.Start(), node.name)
		c.nodes = append(c.nodes, node)
	}
	until("three replicas", time.Second, c.healthy)
	until("the splits", time.Second, c.split)
	return c
}

func (c *cluster) pdAddresses() (addresses []string) {
	for _, member := range c.members {
		addresses = append(addresses, member.Address)
	}
	return addresses
}

// anyMember tries a request once on each member until it succeeds, as TiUP does.
func (c *cluster) anyMember(request func(pdapi.Member) error) (err error) {
	for _, member := range c.members {
		if err = request(pdapi.Member(member.Address)); err == nil {
			break
		}
	}
	return err
}

func (c *cluster) get(path string, into any) error {
	return c.anyMember(func(m pdapi.Member) error { return m.Get(path, into) })
}

func (c *cluster) send(method, path string, body map[string]any) error {
	return c.anyMember(func(m pdapi.Member) error { return m.Send(method, path, body) })
}

func (c *cluster) healthy() error {
	regions, err := pdapi.Member(c.members[0].Address).Regions()
	if err == nil && !pdapi.Healthy(regions) {
		return errors.New("a region lacks a leader or a healthy replica")
	}
	return err
}

// split succeeds once each prefix has a healthy region, and otherwise asks for the splits.
func (c *cluster) split() error {
	var regions struct{ Count int }
	if c.get("regions/count", &regions) == nil && regions.Count >= regionCount {
		return c.healthy()
	}
	var keys []string
	for region := 1; region < regionCount; region++ {
		keys = append(keys, hex.EncodeToString(codec.EncodeBytes(nil, []byte(prefix(region)))))
	}
	err := c.send(http.MethodPost, "regions/split", map[string]any{"split_keys": keys})
	return errors.Join(fmt.Errorf("there are %d regions", regions.Count), err)
}

func (s *server) restart() {
	check.Must(s.Stop(syscall.SIGTERM), s.name)
	check.Must(s.Start(), s.name)
}

func (c *cluster) stop() {
	for _, s := range slices.Concat(c.nodes, c.members) {
		check.Must(s.Stop(syscall.SIGKILL), s.name)
	}
}
