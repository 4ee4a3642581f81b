// Command etcd runs etcd's client against three PD members, as TiDB does, and kills their leader.
//
// Usage: etcd BASALT DIRECTORY [CA CERTIFICATE KEY]
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"basalt/tests/interop/client-go/internal/check"
	"basalt/tests/interop/client-go/internal/process"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	prefix        = "/keys/"
	putsPerRound  = 30
	sessionTTLSec = 10
)

type group struct {
	ctx     context.Context
	config  clientv3.Config
	members []*process.Process
}

func start(ctx context.Context, binary, dir string, files []string) *group {
	g := &group{ctx: ctx}
	scheme, flags := "http://", []string{}
	if len(files) == 3 {
		scheme, flags = "https://", []string{"--cacert", files[0], "--cert", files[1], "--key", files[2]}
		var err error
		g.config.TLS, err = transport.TLSInfo{TrustedCAFile: files[0], CertFile: files[1], KeyFile: files[2]}.ClientConfig()
		check.Must(err, "load the certificates")
	}
	var initial []string
	for i := range 3 {
		name := fmt.Sprint("pd-", i)
		address, err := process.FreeAddress()
		check.Must(err, "find a port")
		path := filepath.Join(dir, name)
		arguments := append([]string{"pd", "--name", name}, flags...)
		g.members = append(g.members, &process.Process{Binary: binary, Dir: path, Log: path + ".log", Address: address, Arguments: arguments})
		g.config.Endpoints = append(g.config.Endpoints, scheme+address)
		initial = append(initial, name+"="+scheme+address)
	}
	for _, member := range g.members {
		member.Arguments = append(member.Arguments, "--initial-cluster", strings.Join(initial, ","))
		check.Must(member.Start(), "start a member")
	}
	return g
}

func (g *group) connect(endpoints ...string) *clientv3.Client {
	config := g.config
	config.Endpoints = endpoints
	client, err := clientv3.New(config)
	check.Must(err, "connect")
	return client
}

// leader waits until all running members name the same one of them, and returns its index.
func (g *group) leader(client *clientv3.Client) int {
	for ; g.ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		named, leader := map[uint64]bool{}, -1
		for i, member := range g.members {
			if member.Pid() == 0 {
				continue
			}
			status, err := client.Status(g.ctx, g.config.Endpoints[i])
			if err != nil {
				named[0] = true
				continue
			}
			named[status.Leader] = true
			if status.Leader == status.Header.MemberId {
				leader = i
			}
		}
		if len(named) == 1 && leader >= 0 {
			return leader
		}
	}
	check.Fail("the members elected no leader")
	return -1
}

// write returns the revisions of its puts.
func (g *group) write(client *clientv3.Client) (revisions []int64) {
	for i := range putsPerRound {
		key, value := fmt.Sprint(prefix, i), time.Now().String()
		put, err := client.Put(g.ctx, key, value)
		check.Must(err, "put")
		got, err := client.Get(g.ctx, key)
		check.Must(err, "get")
		check.Same(key, got.Kvs[0].Value, []byte(value))
		revisions = append(revisions, put.Header.Revision)
	}
	return revisions
}

func (g *group) candidate(client *clientv3.Client) (*concurrency.Session, *concurrency.Election) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(sessionTTLSec), concurrency.WithContext(g.ctx))
	check.Must(err, "open a session")
	return session, concurrency.NewElection(session, "/owner")
}

func expectEvents(watch clientv3.WatchChan, revisions []int64) {
	for len(revisions) > 0 {
		response, isOpen := <-watch
		if !isOpen || response.Err() != nil {
			check.Fail("a watch ended before revision %d: %v", revisions[0], response.Err())
		}
		for _, event := range response.Events {
			if len(revisions) == 0 || event.Kv.ModRevision != revisions[0] {
				check.Fail("a watch returned revision %d, expected %v", event.Kv.ModRevision, revisions)
			}
			revisions = revisions[1:]
		}
	}
}

func main() {
	runtime.LockOSThread()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	g := start(ctx, os.Args[1], os.Args[2], os.Args[3:])
	client := g.connect(g.config.Endpoints...)
	g.leader(client)
	revisions := g.write(client)

	// One watch on each member. The leader's has to resume on another member.
	var watches []clientv3.WatchChan
	for _, endpoint := range g.config.Endpoints {
		watcher := g.connect(endpoint)
		watches = append(watches, watcher.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(revisions[0])))
		watcher.SetEndpoints(g.config.Endpoints...)
	}
	session, owner := g.candidate(client)
	check.Must(owner.Campaign(ctx, "first"), "campaign")
	_, successor := g.candidate(client)
	elected := make(chan error, 1)
	go func() { elected <- successor.Campaign(ctx, "second") }()
	revisions = append(revisions, g.write(client)...)

	check.Must(g.members[g.leader(client)].Stop(syscall.SIGKILL), "kill the leader")
	g.leader(client)
	revisions = append(revisions, g.write(client)...)
	for _, watch := range watches {
		expectEvents(watch, revisions)
	}
	select {
	case <-session.Done():
		check.Fail("the owner lost its session")
	case err := <-elected:
		check.Fail("the second campaign ended while the first owner was alive: %v", err)
	case <-time.After((sessionTTLSec + 2) * time.Second):
	}
	check.Must(session.Close(), "close the owner's session")
	check.Must(<-elected, "campaign after the owner has left")
	for _, member := range g.members {
		check.Must(member.Stop(syscall.SIGKILL), "stop a member")
	}
	fmt.Println("ok")
}
