package main

import (
	"context"
	"fmt"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/launch"
	"basalt/tests/interop/client-go/internal/pdapi"
)

const (
	regionCount = 24
	nodeConfig  = "memory-usage-limit = '1GiB'\nstorage.reserve-space = 0\n"
)

// cluster is three nodes and three PD members.
type cluster struct{ launch.Cluster }

// prefix starts all keys of one region, raw or encoded.
func prefix(region int) string { return fmt.Sprintf("r%02d", region) }

func startCluster(binary, dir string) *cluster {
	c := &cluster{Binary: binary, Dir: dir, MemberCount: 3, Cores: 2, NodeConfig: nodeConfig, PeerURLs: true}
	check.Must(c.Start(context.Background()), "starting the cluster")
	var prefixes []string
	for region := range regionCount {
		prefixes = append(prefixes, prefix(region))
	}
	until("the regions are split", time.Second, func() error {
		if err := c.Split(prefixes); err != nil {
			return err
		}
		return c.CheckRegions()
	})
	return c
}

// anyMember tries a request once on each member until it succeeds, as TiUP does.
func (c *cluster) anyMember(request func(pdapi.Member) error) (err error) {
	for _, member := range c.Members {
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

func restart(s *launch.Server) {
	check.Must(s.Stop(syscall.SIGTERM), s.Name)
	check.Must(s.Start(), s.Name)
}
